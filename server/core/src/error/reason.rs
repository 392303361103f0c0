//! The reasons of errors, each with its name on the wire and its gRPC code.

use tonic::Code;

macro_rules! reasons {
    ($($variant:ident = $name:literal, $code:ident;)*) => {
        /// What went wrong, for programs.
        #[derive(Clone, Debug, PartialEq, Eq)]
        pub enum Reason {
            $($variant,)*
            /// The name of a reason that this build does not know, as a newer node sent it.
            Other(Box<str>),
        }

        impl Reason {
            /// All but `Other`.
            pub const KNOWN: &[Reason] = &[$(Reason::$variant),*];

            pub fn parse(name: &str) -> Reason {
                match name {
                    $($name => Reason::$variant,)*
                    other => Reason::Other(other.into()),
                }
            }

            pub fn as_str(&self) -> &str {
                match self {
                    $(Reason::$variant => $name,)*
                    Reason::Other(name) => name,
                }
            }

            pub(super) fn code(&self) -> Code {
                match self {
                    $(Reason::$variant => Code::$code,)*
                    Reason::Other(_) => Code::Unknown,
                }
            }
        }
    };
}

reasons! {
    Malformed = "MALFORMED", InvalidArgument;
    OverLimit = "OVER_LIMIT", InvalidArgument;
    KeyEmpty = "KEY_EMPTY", InvalidArgument;
    UnknownKeyspace = "UNKNOWN_KEYSPACE", NotFound;
    LevelNotOffered = "LEVEL_NOT_OFFERED", InvalidArgument;
    StampAhead = "STAMP_AHEAD", InvalidArgument;
    Overloaded = "OVERLOADED", ResourceExhausted;
    Draining = "DRAINING", Unavailable;
    Unauthenticated = "UNAUTHENTICATED", Unauthenticated;
    TlsRequired = "TLS_REQUIRED", Unauthenticated;
    Denied = "DENIED", PermissionDenied;
    QuotaExceeded = "QUOTA_EXCEEDED", ResourceExhausted;
    AccessStale = "ACCESS_STALE", Unavailable;
    AccessChanged = "ACCESS_CHANGED", Unavailable;
    NotLeader = "NOT_LEADER", FailedPrecondition;
    StaleEpoch = "STALE_EPOCH", FailedPrecondition;
    ForwardFailed = "FORWARD_FAILED", Unavailable;
    NoQuorum = "NO_QUORUM", Unavailable;
    NotAcknowledged = "NOT_ACKNOWLEDGED", Unavailable;
    Installing = "INSTALLING", Unavailable;
    ClockSuspect = "CLOCK_SUSPECT", Unavailable;
    DiskFull = "DISK_FULL", ResourceExhausted;
    OutOfMemory = "OUT_OF_MEMORY", ResourceExhausted;
    BacklogFull = "BACKLOG_FULL", ResourceExhausted;
    ReadOnly = "READ_ONLY", FailedPrecondition;
    WrongType = "WRONG_TYPE", InvalidArgument;
    Poisoned = "POISONED", Unavailable;
    RequestIdExpired = "REQUEST_ID_EXPIRED", FailedPrecondition;
    DeadlineExceeded = "DEADLINE_EXCEEDED", DeadlineExceeded;
    LeadershipLost = "LEADERSHIP_LOST", Aborted;
    Stopped = "STOPPED", Unavailable;
    SessionNotMet = "SESSION_NOT_MET", FailedPrecondition;
    TooStale = "TOO_STALE", FailedPrecondition;
    Storage = "STORAGE", Internal;
    TxnUnavailable = "TXN_UNAVAILABLE", Unavailable;
    TxnConflict = "TXN_CONFLICT", Aborted;
    LeaseNotFound = "LEASE_NOT_FOUND", NotFound;
    LockBusy = "LOCK_BUSY", Aborted;
    LockNotHeld = "LOCK_NOT_HELD", Aborted;
    SnapshotNotFound = "SNAPSHOT_NOT_FOUND", NotFound;
    HistoryUnavailable = "HISTORY_UNAVAILABLE", OutOfRange;
    ValueNotKept = "VALUE_NOT_KEPT", OutOfRange;
    ConsumerLost = "CONSUMER_LOST", OutOfRange;
    ConsumerNotStarted = "CONSUMER_NOT_STARTED", Unavailable;
    KeyspaceDropped = "KEYSPACE_DROPPED", NotFound;
    QueryInvalid = "QUERY_INVALID", InvalidArgument;
    QueryLimit = "QUERY_LIMIT", ResourceExhausted;
    ShardUnavailable = "SHARD_UNAVAILABLE", Unavailable;
    Invalid = "INVALID", InvalidArgument;
    Exists = "EXISTS", AlreadyExists;
    NotFound = "NOT_FOUND", NotFound;
    WrongKey = "WRONG_KEY", PermissionDenied;
    MetadataUnavailable = "METADATA_UNAVAILABLE", Unavailable;
    Internal = "INTERNAL", Internal;
}
