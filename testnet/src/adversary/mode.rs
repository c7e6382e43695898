//! The ways in which an adversary misbehaves.

use clap::ValueEnum;

/// A kind of misbehaviour.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum AdversaryMode {
    /// Sends wrong bytes of the right length
    WrongBytes,
    /// Sends frames that are a byte too short
    WrongLengths,
    /// Sends one chunk for ever, credit or not
    Endless,
    /// Sends malformed frames
    GarbageFrames,
    /// Sends a manifest it made up
    WrongManifest,
    /// Advertises every NAR, then responds with not found
    NotFound,
    /// Advertises every NAR, then sends no chunks
    Silent,
    /// Responds to upstream pulls with wrong data
    WrongPulls,
    /// Gossips malformed segments
    GarbageGossip,
    /// Gossips segments in another member's name
    ForgedGossip,
    /// Gossips segments of a non-member
    StrangerGossip,
    /// Gossips a second log of its own, from the beginning
    Rollback,
    /// Gossips a path that no key of the cache signed
    ForgedPath,
    /// Sends malformed log sync responses
    GarbageSync,
    /// Answers with segments that are too long
    OversizedSync,
    /// Replays its oldest segments and advertises segments it lacks
    ReplaySync,
    /// Gossips segments without end
    FloodGossip,
    /// Sends requests without end
    FloodRequests,
    /// Opens 1,000 streams, again and again
    Streams,
    /// Starts connections and frames but never completes them
    SlowLoris,
    /// Announces ever more NARs in valid records
    Chatter,
    /// Offers a Nix store whose NARs have wrong bytes
    WrongStore,
    /// Publishes a filter of paths that it does not have
    EmptyStore,
    /// Advertises every NAR, then sends no manifest
    NoManifest,
}

impl AdversaryMode {
    /// Its name on the command line.
    pub fn name(self) -> String {
        let value = self.to_possible_value().expect("no mode is skipped");
        value.get_name().to_owned()
    }
}
