//! gRPC services of the client listener. They parse and format; `frontend` and the layers below decide.

pub mod keyspaces;
pub mod query;
pub mod watch;
