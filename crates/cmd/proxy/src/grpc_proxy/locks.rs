//! The requests of the Lock and Election services that write keys, and so affect the range cache.

use super::upstreams::ResponseSize;
use api::pb::etcdserverpb::ResponseHeader;
use api::pb::{v3electionpb, v3lockpb};
use api::wire::Message;

/// A request of the Lock or Election service that may write a key.
pub trait LockWrite: Message + Clone + ResponseSize {
    /// The path of the gRPC method.
    const PATH: &'static str;
    type Response: Message;

    /// Returns a prefix of the key that the request may write.
    fn written_prefix(&self) -> Vec<u8>;

    fn header(response: &Self::Response) -> Option<&ResponseHeader>;
}

/// Implements [`LockWrite`] from a path, and a function that gets the prefix from a field.
macro_rules! lock_writes {
    ($package:ident: $(
        $request:ident -> $response:ident = $path:literal, $prefix:ident($field:ident);
    )+) => {$(
        impl ResponseSize for $package::$request {}

        impl LockWrite for $package::$request {
            const PATH: &'static str = concat!("/", stringify!($package), ".", $path);
            type Response = $package::$response;

            fn written_prefix(&self) -> Vec<u8> {
                $prefix(&self.$field)
            }

            fn header(response: &Self::Response) -> Option<&ResponseHeader> {
                response.header.as_ref()
            }
        }
    )+};
}

lock_writes! { v3lockpb:
    LockRequest -> LockResponse = "Lock/Lock", waiter_prefix(name);
    UnlockRequest -> UnlockResponse = "Lock/Unlock", holder_key(key);
}

lock_writes! { v3electionpb:
    CampaignRequest -> CampaignResponse = "Election/Campaign", waiter_prefix(name);
    ProclaimRequest -> ProclaimResponse = "Election/Proclaim", leader_key(leader);
    ResignRequest -> ResignResponse = "Election/Resign", leader_key(leader);
}

fn waiter_prefix(name: &[u8]) -> Vec<u8> {
    [name, b"/".as_slice()].concat()
}

fn holder_key(key: &[u8]) -> Vec<u8> {
    key.to_vec()
}

fn leader_key(leader: &Option<v3electionpb::LeaderKey>) -> Vec<u8> {
    leader.as_ref().map(|leader| leader.key.to_vec()).unwrap_or_default()
}
