//! The Lua scripts, and how they are called. Each script documents its keys, arguments and reply in `../lua/`.
//!
//! Redis scripts cannot import code, so a script is a concatenation of files. A file's header lists what it
//! needs from earlier files and what it defines for later ones. No file modifies another file's variables.

use std::sync::OnceLock;

use crate::engine::redis::resp::{Encoder, command};

/// A Lua script. It is called by hash, or by source if the server has not cached it. Every script declares all the
/// keys that it accesses, except for the optional reservations of Redlock.
pub(crate) struct Script {
    pub(crate) name: &'static str,
    source: &'static str,
    hash: OnceLock<String>,
}

macro_rules! script {
    ($(#[$doc:meta])* $constant:ident, $name:literal, $($file:literal),+) => {
        $(#[$doc])*
        pub(crate) static $constant: Script = Script {
            name: $name,
            source: concat!($(include_str!(concat!("../", $file))),+),
            hash: OnceLock::new(),
        };
    };
}

script!(
    ACQUIRE,
    "claim",
    "lua/common/constants.lua",
    "lua/common/grant.lua",
    "lua/common/read_and_remove.lua",
    "lua/common/waiting.lua",
    "lua/lock/acquire.lua"
);
script!(
    RELEASE,
    "release",
    "lua/common/constants.lua",
    "lua/lock/release.lua",
    "lua/common/grant.lua",
    "lua/lock/release_handoff.lua",
    "lua/common/read_and_remove.lua",
    "lua/lock/release_shared_or_queued.lua"
);
script!(
    RENEW,
    "renew",
    "lua/common/constants.lua",
    "lua/lock/renew.lua",
    "lua/common/grant.lua",
    "lua/common/read_and_remove.lua",
    "lua/common/waiting.lua",
    "lua/lock/renew_shared_or_queued.lua"
);
script!(RELEASE_MANY, "release_many", "lua/lock/release_many.lua");
script!(
    RENEW_MIGRATING,
    "renew_migrating",
    "lua/common/constants.lua",
    "lua/lock/renew.lua",
    "lua/lock/renew_migrating.lua"
);
script!(WRITE_RECORD, "note", "lua/common/constants.lua", "lua/record/expiry.lua", "lua/record/write.lua");
script!(PRUNE, "prune", "lua/record/expiry.lua", "lua/record/prune.lua");
script!(INSPECT, "look", "lua/common/constants.lua", "lua/lock/inspect.lua");
script!(RATE, "rate", "lua/rate/take.lua");
script!(RAISE, "raise", "lua/restart/start.lua", "lua/counter/raise.lua");
script!(NODE_START, "node_start", "lua/restart/start.lua", "lua/restart/node.lua");
script!(PROBE, "probe", "lua/permissions/probe.lua");
script!(STEP, "step", "lua/counter/touch.lua");

script!(
    /// The first call to a Redlock voter.
    VOTE_OPEN,
    "vote_open",
    "lua/redlock/voter.lua",
    "lua/redlock/handshake.lua"
);
script!(
    /// Takes the voter's key, and two keys for each bid.
    VOTE,
    "vote",
    "lua/redlock/voter.lua",
    "lua/redlock/vote.lua"
);
script!(
    /// Takes the voter's key, and one key for each lock.
    VOTE_RENEW,
    "vote_renew",
    "lua/redlock/voter.lua",
    "lua/redlock/renew.lua"
);
script!(
    /// Takes the voter's key, and two keys for each lock.
    VOTE_RELEASE,
    "vote_release",
    "lua/redlock/release.lua",
    "lua/redlock/voter.lua",
    "lua/redlock/release_ballots.lua"
);
script!(VOTE_RESERVE, "vote_reserve", "lua/redlock/reserve.lua");
script!(VOTE_LOOK, "vote_look", "lua/redlock/inspect.lua");
script!(VOTE_LIST, "vote_list", "lua/redlock/value_prefix.lua");
script!(VOTE_FORGOT, "vote_forgot", "lua/redlock/voter.lua", "lua/redlock/shorten_quarantine.lua");

impl Script {
    /// Begins a call by hash. The caller appends the keys and arguments.
    pub(crate) fn call<'a>(&self, out: &'a mut Encoder, keys: usize, arguments: usize) -> &'a mut Encoder {
        out.command(3 + keys + arguments).word(b"EVALSHA").word(self.hash().as_bytes()).number(keys as u64)
    }

    /// Begins a call by source. The caller appends the keys and arguments.
    pub(crate) fn call_with_source<'a>(
        &self,
        out: &'a mut Encoder,
        keys: usize,
        arguments: usize,
    ) -> &'a mut Encoder {
        out.command(3 + keys + arguments).word(b"EVAL").word(self.source.as_bytes()).number(keys as u64)
    }

    /// Converts an encoded call by hash into a call by source. Any commands after it are unchanged.
    pub(crate) fn with_source(&self, by_hash: &[u8]) -> Vec<u8> {
        // The call starts with `*<words>\r\n`. `EVALSHA` and the hash follow, and have a fixed length.
        let head = by_hash.iter().position(|byte| *byte == b'\n').map_or(0, |end| end + 1);
        let words_end = head + b"$7\r\nEVALSHA\r\n$40\r\n".len() + 40 + 2;
        let mut encoder = Encoder::with_capacity(by_hash.len() + self.source.len() + 16);
        encoder.raw(&by_hash[..head]).word(b"EVAL").word(self.source.as_bytes()).raw(&by_hash[words_end..]);
        encoder.into_bytes()
    }

    /// Returns the `SCRIPT LOAD` command to send before a call by source. Redis 7.4 and later evict scripts that were
    /// loaded only by `EVAL`.
    ///
    /// Its reply can be ignored. If the user lacks permission for it, the client sends the source again after each
    /// eviction.
    pub(crate) fn load(&self) -> Vec<u8> {
        command(&[b"SCRIPT", b"LOAD", self.source.as_bytes()])
    }

    fn hash(&self) -> &str {
        self.hash.get_or_init(|| sha1_smol::Sha1::from(self.source).hexdigest())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_call_by_hash_becomes_the_same_call_with_the_text() {
        let arguments = |encoder: &mut Encoder| {
            for word in ["lock", "note", "holders", "holds", "t1:x:", "record\r\n"] {
                encoder.word(word.as_bytes());
            }
        };
        let mut by_hash = Encoder::default();
        let mut with_source = Encoder::default();
        WRITE_RECORD.call(&mut by_hash, 4, 2);
        arguments(&mut by_hash);
        WRITE_RECORD.call_with_source(&mut with_source, 4, 2);
        arguments(&mut with_source);
        let by_hash = by_hash.into_bytes();
        let with_source = with_source.into_bytes();
        assert!(by_hash.len() < with_source.len());
        assert_eq!(WRITE_RECORD.with_source(&by_hash), with_source);
    }

    #[test]
    fn hashes_are_those_of_the_server() {
        // `redis-cli SCRIPT LOAD "return 1"`
        assert_eq!(sha1_smol::Sha1::from("return 1").hexdigest(), "e0e1f9fabfc9d4800c877a703b823ac0578ff8db");
    }
}
