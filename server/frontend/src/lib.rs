//! Client connections: sockets (`net`), and the client executor that runs the commands of each (`executor`).

pub mod executor;
pub mod net;
pub mod resp;
