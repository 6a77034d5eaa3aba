//! Kafka's protocol itself, for the server and for the client. Nothing here knows a socket.
#![cfg_attr(
    not(feature = "kafka"),
    allow(dead_code, unused_macros, reason = "only the server uses all of it")
)]

#[macro_use]
pub(crate) mod wire;
#[macro_use]
pub(crate) mod codes;

pub(crate) mod configs;
pub(crate) mod scram;
