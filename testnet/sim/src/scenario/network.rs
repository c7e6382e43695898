//! The network conditions of a scenario: latency, loss and slow lines.

use std::time::Duration;

use serde::Deserialize;

use crate::scenario::units::{ByteRate, TimeSpan};

/// Network conditions. Fractions range from 0 to 1.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub(crate) struct NetworkConditions {
    /// One way.
    pub(crate) latency: TimeSpan,
    /// Latency variation, as a fraction of the latency.
    pub(crate) jitter: f64,
    /// Packet loss, which delays streams and drops gossip.
    pub(crate) loss: f64,
    /// Additional loss of gossip messages.
    pub(crate) gossip_loss: f64,
    /// Fraction of gossip messages that are duplicated.
    pub(crate) twice: f64,
}

impl Default for NetworkConditions {
    /// An office LAN.
    fn default() -> NetworkConditions {
        NetworkConditions {
            latency: TimeSpan(Duration::from_micros(200)),
            jitter: 0.5,
            loss: 0.0,
            gossip_loss: 0.0,
            twice: 0.0,
        }
    }
}

/// A slow line between one host and the network, the same in both directions.
#[derive(Clone, Copy, Debug, PartialEq, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct SlowLine {
    pub(crate) rate: ByteRate,
    /// One way, on top of the network's.
    pub(crate) latency: TimeSpan,
}

impl SlowLine {
    pub(crate) fn bytes_in(&self, time: Duration) -> u64 {
        (self.rate.0 as f64 * time.as_secs_f64()).ceil() as u64
    }
}
