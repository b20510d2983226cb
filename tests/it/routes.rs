//! Routes and peers, from the configuration file to a shard without sockets.

mod accounts;
mod apps;
mod caller_id;
mod defaults;
mod table;
