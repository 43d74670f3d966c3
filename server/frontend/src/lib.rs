//! The path of a client's request: sockets (`net`), the client executor of each connection (`executor`), and routing to
//! partitions and peers (`dispatch`).

pub mod dispatch;
pub mod executor;
pub mod net;
pub mod resp;
