//! Keeps passwords and tokens out of `Debug` output, which tends to end up in logs.

use crate::pb::{authpb, etcdserverpb as pb, oxetcdpb};

/// Implements `Debug` for a struct that holds a secret. It shows only the listed fields.
#[macro_export]
macro_rules! debug_without_secrets {
    ($type:ty { $($field:ident),* $(,)? }) => {
        impl std::fmt::Debug for $type {
            fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
                let name = stringify!($type).rsplit([':', ' ']).next().unwrap_or_default();
                f.debug_struct(name)
                    $(.field(stringify!($field), &self.$field))*
                    .finish_non_exhaustive()
            }
        }
    };
}

debug_without_secrets!(authpb::User { name, roles, options });
debug_without_secrets!(pb::AuthenticateRequest { name });
debug_without_secrets!(pb::AuthenticateResponse { header });
debug_without_secrets!(pb::AuthUserAddRequest { name, options });
debug_without_secrets!(pb::AuthUserChangePasswordRequest { name });
debug_without_secrets!(pb::InternalAuthenticateRequest { name });
debug_without_secrets!(oxetcdpb::Login { name });
