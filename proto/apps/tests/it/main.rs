//! Tests of the built-in applications on a shard without sockets.

mod b2bua;
mod registrar_fixture;
mod remote;
