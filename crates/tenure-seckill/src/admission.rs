//! Admission control: a deny list and rate limits, checked before any other layer.

use std::collections::HashSet;
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU32;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use governor::clock::{Clock, DefaultClock};
use governor::{DefaultKeyedRateLimiter, Quota, RateLimiter};

use crate::sale::Name;

/// How many buyers or addresses are remembered before those that have been quiet are forgotten.
const REMEMBERED: usize = 100_000;

/// Which requests are admitted.
#[derive(Clone, Debug, Default)]
pub struct Rules {
    /// Buyers that may not buy.
    pub denied: HashSet<Name>,
    /// Requests per second of one buyer; no limit without it.
    pub per_buyer: Option<NonZeroU32>,
    /// Requests per second of one address; no limit without it.
    pub per_address: Option<NonZeroU32>,
}

/// An address, or all that begin like it: `10.0.0.7` or `10.0.0.0/8`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Network {
    address: IpAddr,
    bits: u8,
}

impl FromStr for Network {
    type Err = String;

    fn from_str(text: &str) -> Result<Network, String> {
        let (address, bits) =
            text.split_once('/').map_or((text, None), |(address, bits)| (address, Some(bits)));
        let wrong = || format!("\"{text}\" is neither an address nor a network as 10.0.0.0/8");
        let address: IpAddr = address.parse().map_err(|_| wrong())?;
        let most = if address.is_ipv4() { 32 } else { 128 };
        let bits = bits.map_or(Ok(most), str::parse).map_err(|_| wrong())?;
        if bits <= most { Ok(Network { address, bits }) } else { Err(wrong()) }
    }
}

impl Network {
    fn has(&self, address: IpAddr) -> bool {
        let (ours, theirs, length) = match (self.address, address) {
            (IpAddr::V4(ours), IpAddr::V4(theirs)) => (ours.to_bits().into(), theirs.to_bits().into(), 32),
            (IpAddr::V6(ours), IpAddr::V6(theirs)) => (ours.to_bits(), theirs.to_bits(), 128),
            _ => return false,
        };
        // What differs is behind the bits that count.
        (ours ^ theirs).checked_shr(length - u32::from(self.bits)).unwrap_or(0) == 0
    }
}

/// Why a request is not admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejected {
    /// The buyer is on the deny list.
    Denied,
    /// A rate limit is exceeded; the buyer may retry after this time.
    TooOften(Duration),
}

/// Applies the [`Rules`] to each request.
#[derive(Debug)]
pub struct Admission {
    denied: HashSet<Name>,
    buyers: Option<DefaultKeyedRateLimiter<Name>>,
    addresses: Option<DefaultKeyedRateLimiter<IpAddr>>,
    proxies: Vec<Network>,
    /// Whether the warning about an untrusted proxy was logged: once is enough.
    warned: AtomicBool,
}

impl Admission {
    /// Creates the limiters for these rules.
    #[must_use]
    pub fn new(rules: Rules) -> Admission {
        let buyers = rules.per_buyer.map(|rate| RateLimiter::keyed(Quota::per_second(rate)));
        let addresses = rules.per_address.map(|rate| RateLimiter::keyed(Quota::per_second(rate)));
        Admission {
            denied: rules.denied,
            buyers,
            addresses,
            proxies: Vec::new(),
            warned: AtomicBool::new(false),
        }
    }

    /// Trusts the `X-Forwarded-For` of these proxies.
    #[must_use]
    pub fn behind(self, proxies: Vec<Network>) -> Admission {
        Admission { proxies, ..self }
    }

    /// Returns the client's address: the last one in the header `X-Forwarded-For` that is no trusted proxy's. Earlier ones may be
    /// forged.
    #[must_use]
    pub fn address(&self, peer: IpAddr, forwarded: &str) -> IpAddr {
        let is_trusted = |address| self.proxies.iter().any(|network| network.has(address));
        let mut address = peer.to_canonical();
        if !forwarded.is_empty() && self.addresses.is_some() && !is_trusted(address) {
            if !self.warned.swap(true, Ordering::Relaxed) {
                tracing::warn!(%address, "a proxy asks for many buyers, who share one limit: if it is yours, name it by --trusted-proxy");
            }
            return address;
        }
        for hop in forwarded.rsplit(',').map(str::trim) {
            let bare = hop.trim_matches(['[', ']']).parse::<IpAddr>();
            let hop = bare.or_else(|_| hop.parse::<SocketAddr>().map(|hop| hop.ip()));
            match hop {
                Ok(hop) if is_trusted(address) => address = hop.to_canonical(),
                _ => break,
            }
        }
        address
    }

    /// Admits a request, or rejects it.
    ///
    /// # Errors
    /// If the buyer is denied, or a rate limit is exceeded.
    pub fn check(&self, buyer: &Name, address: IpAddr) -> Result<(), Rejected> {
        if self.denied.contains(buyer) {
            return Err(Rejected::Denied);
        }
        limited(self.addresses.as_ref(), &address)?;
        limited(self.buyers.as_ref(), buyer)
    }
}

fn limited<K: Clone + std::hash::Hash + Eq>(
    limiter: Option<&DefaultKeyedRateLimiter<K>>,
    key: &K,
) -> Result<(), Rejected> {
    let Some(limiter) = limiter else { return Ok(()) };
    if limiter.len() > REMEMBERED {
        limiter.retain_recent();
    }
    limiter
        .check_key(key)
        .map_err(|until| Rejected::TooOften(until.wait_time_from(DefaultClock::default().now())))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_denied_and_the_hasty_are_kept_out() {
        let name = |text: &str| text.parse::<Name>().unwrap();
        let here = IpAddr::from([127, 0, 0, 1]);
        let rules = Rules { denied: [name("eve")].into(), per_buyer: NonZeroU32::new(2), ..Rules::default() };
        let admission = Admission::new(rules);
        assert_eq!(admission.check(&name("eve"), here), Err(Rejected::Denied));
        // A stall of half a second refills the quota: then the next buyer tries.
        let admitted = |buyer: u8| [(); 3].map(|()| admission.check(&name(&buyer.to_string()), here).is_ok());
        assert!((0..10).any(|buyer| admitted(buyer) == [true, true, false]));
        assert!(admission.check(&name("bob"), here).is_ok());
    }

    #[test]
    fn s3_behind_a_trusted_proxy_each_buyer_has_an_address() {
        let proxies = ["10.0.0.0/8", "fd00::1"].map(|text| text.parse().unwrap()).to_vec();
        let rules = Rules { per_address: NonZeroU32::new(1), ..Rules::default() };
        let admission = Admission::new(rules).behind(proxies);
        for (peer, forwarded, whose) in [
            ("10.1.2.3", "198.51.100.7", "198.51.100.7"),
            ("::ffff:10.1.2.3", "198.51.100.7:4711", "198.51.100.7"),
            ("10.1.2.3", "1.1.1.1, 198.51.100.7, 10.9.9.9", "198.51.100.7"),
            ("fd00::1", "[2001:db8::5]:80", "2001:db8::5"),
            ("fd00::1", "2001:db8::5", "2001:db8::5"),
            ("10.1.2.3", "", "10.1.2.3"),
            ("10.1.2.3", "unknown", "10.1.2.3"),
            ("11.1.2.3", "198.51.100.7", "11.1.2.3"),
            ("fd00::2", "198.51.100.7", "fd00::2"),
        ] {
            let address = admission.address(peer.parse().unwrap(), forwarded);
            assert_eq!(address, whose.parse::<IpAddr>().unwrap(), "{peer} for {forwarded}");
        }
        for wrong in ["10.0.0.0/33", "ten", "10.0.0.0/x", ""] {
            assert!(wrong.parse::<Network>().is_err(), "{wrong}");
        }
        assert!("0.0.0.0/0".parse::<Network>().unwrap().has([8, 8, 8, 8].into()));
        assert!("::/0".parse::<Network>().unwrap().has("2001:db8::1".parse().unwrap()));
    }
}
