//! Machines that join: what they ask, who lets them in, and a server's own way in.
//!
//! # Layout
//!
//! | file | what it holds |
//! | --- | --- |
//! | [`protocol`] | what joining servers send and get |
//! | [`handler`] | `POST /coracle/v1/join/{agent,server}` |
//! | [`holders`] | which machine runs an agent's node when its disk was copied or moved |
//! | [`grade`] | what the token of a request lets in |
//! | [`limiter`] | how often an address may be wrong |
//! | [`short_token`] | the key exchange for a token without a hash |
//! | [`agreement`] | settings that all servers of a cluster share |
//! | [`client`] | this server joins a cluster |

pub mod agreement;
pub mod client;
pub mod grade;
pub mod handler;
pub mod holders;
pub mod limiter;
pub mod protocol;
pub mod short_token;
