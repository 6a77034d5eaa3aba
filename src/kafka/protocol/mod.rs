//! Kafka's protocol itself, for the server and for the client. Nothing here knows a socket.
#![cfg_attr(
    not(all(feature = "kafka", feature = "client")),
    allow(
        dead_code,
        unused_macros,
        reason = "the server and the client each use a part"
    )
)]

#[macro_use]
pub(crate) mod wire;
#[macro_use]
pub(crate) mod codes;

pub(crate) mod configs;
pub(crate) mod purges;
pub(crate) mod scram;

/// The name that the client of this crate gives itself in its requests.
pub(crate) const CLIENT_ID: &str = "annals";
