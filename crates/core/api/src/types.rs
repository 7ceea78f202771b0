//! Distinct types for IDs and counters, so that the compiler rejects one where another is expected.
//!
//! The generated messages in [`crate::pb`] keep protobuf's plain integers. Wrap a field when it is
//! read from a message, and unwrap it with `.0` when it is written to one. Every type formats and
//! serializes as its integer.
//!
//! ```compile_fail
//! let is_behind = api::LogIndex(3) < api::Term(4);
//! ```

use std::{fmt, ops};

macro_rules! integer_type {
    ($(#[$doc:meta])* $name:ident($int:ty)) => {
        $(#[$doc])*
        #[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
        #[derive(serde::Serialize, serde::Deserialize)]
        #[serde(transparent)]
        pub struct $name(pub $int);

        impl From<$name> for $int {
            fn from(value: $name) -> $int {
                value.0
            }
        }

        integer_type!(@format $name: Debug, Display, LowerHex);
    };
    (@format $name:ident: $($format:ident),*) => {$(
        impl fmt::$format for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::$format::fmt(&self.0, f)
            }
        }
    )*};
}

/// Implements the arithmetic of a position in a sequence: a position plus a distance is a position,
/// and the difference of two positions is a distance.
macro_rules! position_arithmetic {
    ($name:ident($int:ty)) => {
        impl $name {
            /// The greatest value.
            pub const MAX: $name = $name(<$int>::MAX);

            /// Adds `n`, stopping at the integer's bounds.
            pub const fn saturating_add(self, n: $int) -> $name {
                $name(self.0.saturating_add(n))
            }

            /// Subtracts `n`, stopping at the integer's bounds.
            pub const fn saturating_sub(self, n: $int) -> $name {
                $name(self.0.saturating_sub(n))
            }

            /// Returns how far this value is ahead of `earlier`, or 0 if it is not ahead.
            pub fn ahead_of(self, earlier: $name) -> $int {
                self.max(earlier) - earlier
            }
        }

        impl ops::Add<$int> for $name {
            type Output = $name;
            #[inline]
            fn add(self, n: $int) -> $name {
                $name(self.0 + n)
            }
        }

        impl ops::AddAssign<$int> for $name {
            #[inline]
            fn add_assign(&mut self, n: $int) {
                self.0 += n;
            }
        }

        impl ops::Sub<$int> for $name {
            type Output = $name;
            #[inline]
            fn sub(self, n: $int) -> $name {
                $name(self.0 - n)
            }
        }

        impl ops::SubAssign<$int> for $name {
            #[inline]
            fn sub_assign(&mut self, n: $int) {
                self.0 -= n;
            }
        }

        impl ops::Sub for $name {
            type Output = $int;
            #[inline]
            fn sub(self, earlier: $name) -> $int {
                self.0 - earlier.0
            }
        }
    };
}

integer_type! {
    /// Identifies a cluster member, which is also a raft node. etcd prints it with `{:x}`.
    MemberId(u64)
}

integer_type! {
    /// Identifies a cluster. Members reject peer traffic that carries another cluster's ID.
    ClusterId(u64)
}

integer_type! {
    /// The position of an entry in the raft log. The first entry has index 1.
    LogIndex(u64)
}

integer_type! {
    /// A raft election term. Each term has at most one leader.
    Term(u64)
}

integer_type! {
    /// A revision of the key-value store. An empty store is at revision 1, and each transaction
    /// that changes a key adds one.
    Revision(i64)
}

integer_type! {
    /// Identifies a lease.
    LeaseId(i64)
}

position_arithmetic!(LogIndex(u64));
position_arithmetic!(Term(u64));
position_arithmetic!(Revision(i64));

impl LogIndex {
    /// Returns the position of this entry in a list that starts at `first`, or `None` if the entry
    /// precedes `first`.
    pub fn offset_from(self, first: LogIndex) -> Option<u64> {
        self.0.checked_sub(first.0)
    }

    /// Iterates over this index and all that follow it.
    pub fn onward(self) -> impl Iterator<Item = LogIndex> {
        (self.0..).map(LogIndex)
    }
}

impl MemberId {
    /// The ID that means "no member", such as an unknown leader or a vote that was not cast.
    pub const NONE: MemberId = MemberId(0);
}

impl LeaseId {
    /// The lease ID of a key that has no lease.
    pub const NONE: LeaseId = LeaseId(0);
}

/// The term and index of a raft entry. Positions compare as raft compares logs in an election:
/// first by term, and then by index.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    serde::Serialize,
    serde::Deserialize,
    Hash,
)]
pub struct LogPosition {
    pub term: Term,
    pub index: LogIndex,
}

impl fmt::Display for LogPosition {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "index {} (term {})", self.index, self.term)
    }
}

/// A member's own ID and the ID of its cluster.
#[derive(
    Clone, Copy, Debug, Default, PartialEq, Eq, Hash, serde::Serialize, serde::Deserialize,
)]
pub struct Identity {
    pub cluster_id: ClusterId,
    pub member_id: MemberId,
}
