//! The rules that every request passes first: a blocklist and rate limits.

mod address;
mod limiter;

use std::collections::HashSet;
use std::hash::Hash;
use std::net::IpAddr;
use std::num::NonZeroU32;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use governor::Quota;

pub use self::address::Network;
use self::address::Proxies;
pub(crate) use self::address::ProxyHeaders;
use self::limiter::Limiter;
use crate::sale::Name;

/// How many reads an address may send in a burst, so that a page with several of them always loads.
const MIN_READ_BURST: NonZeroU32 = NonZeroU32::new(10).unwrap();

/// Which requests are admitted.
#[derive(Clone, Debug, Default)]
pub struct Rules {
    /// The buyers who may not buy. Upper and lower case are not distinguished.
    pub denied: HashSet<Name>,
    /// The most requests per second from one buyer.
    pub per_buyer: Option<NonZeroU32>,
    /// The most requests per second from one IPv4 address or one IPv6 /64 network.
    pub per_address: Option<NonZeroU32>,
}

/// Why a request is not admitted.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rejected {
    /// The buyer is on the blocklist.
    Denied,
    /// A rate limit is exceeded. The buyer may retry after this time.
    TooOften(Duration),
}

/// Applies the [`Rules`] to each request.
#[derive(Debug)]
pub struct Admission {
    /// In lower case. Every order reads it, so readers must not share a lock.
    denied: ArcSwap<HashSet<String>>,
    buyers: Option<Limiter<Name>>,
    orders_by_address: Option<Limiter<IpAddr>>,
    /// Reads have their own limit, so that a polling countdown does not use up the order that follows it.
    reads_by_address: Option<Limiter<IpAddr>>,
    proxies: Proxies,
}

impl Admission {
    /// Creates the limiters for these rules.
    #[must_use]
    pub fn new(rules: Rules) -> Admission {
        let read_quota = |rate: NonZeroU32| Quota::per_second(rate).allow_burst(rate.max(MIN_READ_BURST));
        Admission {
            denied: ArcSwap::from_pointee(in_lower_case(rules.denied)),
            buyers: rules.per_buyer.map(|rate| Limiter::new(Quota::per_second(rate))),
            orders_by_address: rules.per_address.map(|rate| Limiter::new(Quota::per_second(rate))),
            reads_by_address: rules.per_address.map(|rate| Limiter::new(read_quota(rate))),
            proxies: Proxies::new(Vec::new()),
        }
    }

    /// Trusts these proxies to name their clients.
    #[must_use]
    pub fn behind(self, proxies: Vec<Network>) -> Admission {
        Admission { proxies: Proxies::new(proxies), ..self }
    }

    /// Replaces the blocklist. This takes long for a large list, so it must not run on an asynchronous runtime.
    pub fn replace_denied(&self, buyers: HashSet<Name>) {
        let previous = self.denied.swap(Arc::new(in_lower_case(buyers)));
        // The last owner frees the list, and that must not be a request.
        while Arc::strong_count(&previous) > 1 {
            std::thread::sleep(Duration::from_millis(1));
        }
    }

    fn is_denied(&self, buyer: &Name) -> bool {
        let denied = self.denied.load();
        !denied.is_empty() && denied.contains(&buyer.as_str().to_ascii_lowercase())
    }

    /// Returns the client's address: the last one in the header `X-Forwarded-For` that is not a trusted proxy. The
    /// client can forge all earlier ones.
    #[must_use]
    pub fn address(&self, peer: IpAddr, forwarded: &str) -> IpAddr {
        self.client_address(
            peer,
            &ProxyHeaders { x_forwarded_for: forwarded.to_owned(), ..ProxyHeaders::default() },
        )
    }

    pub(crate) fn client_address(&self, peer: IpAddr, headers: &ProxyHeaders) -> IpAddr {
        let (address, suspicion) = self.proxies.client(peer, headers);
        if let Some(suspicion) = suspicion
            && self.limits_addresses()
        {
            self.proxies.warn(address, suspicion);
        }
        address
    }

    pub(crate) fn limits_addresses(&self) -> bool {
        self.orders_by_address.is_some()
    }

    /// Admits an order, or rejects it.
    ///
    /// # Errors
    /// If the buyer is blocked, or a rate limit is exceeded.
    pub fn check(&self, buyer: &Name, address: IpAddr) -> Result<(), Rejected> {
        if self.is_denied(buyer) {
            return Err(Rejected::Denied);
        }
        check_rate(self.orders_by_address.as_ref(), &address::subscriber(address))?;
        check_rate(self.buyers.as_ref(), buyer)
    }

    /// Admits a public read of a sale, or rejects it.
    pub(crate) fn check_read(&self, address: IpAddr) -> Result<(), Rejected> {
        check_rate(self.reads_by_address.as_ref(), &address::subscriber(address))
    }
}

fn in_lower_case(buyers: HashSet<Name>) -> HashSet<String> {
    buyers.into_iter().map(|buyer| buyer.as_str().to_ascii_lowercase()).collect()
}

fn check_rate<K: Clone + Hash + Eq>(limiter: Option<&Limiter<K>>, key: &K) -> Result<(), Rejected> {
    limiter.map_or(Ok(()), |limiter| limiter.check(key).map_err(Rejected::TooOften))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn blocked_and_too_frequent_buyers_are_rejected() {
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
    fn behind_a_trusted_proxy_each_buyer_has_an_address() {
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
        assert!("0.0.0.0/0".parse::<Network>().unwrap().contains([8, 8, 8, 8].into()));
        assert!("::/0".parse::<Network>().unwrap().contains("2001:db8::1".parse().unwrap()));
    }

    #[test]
    fn every_common_header_names_the_client_and_a_shared_address_is_noticed() {
        use address::Suspicion::{UnnamedClient, UntrustedProxy};
        let proxies = Proxies::new(vec!["10.0.0.0/8".parse().unwrap()]);
        for (x_forwarded_for, forwarded, x_real_ip, client, suspicion) in [
            ("", "", "198.51.100.7", "198.51.100.7", None),
            ("", "proto=https;For=\"[2001:db8::5]:80\", for=10.9.9.9", "", "2001:db8::5", None),
            ("", "for=198.51.100.7;by=10.1.2.3", "198.51.100.7", "198.51.100.7", None),
            ("198.51.100.7", "for=1.1.1.1", "1.1.1.1", "198.51.100.7", None),
            ("", "for=198.51.100.7", "1.1.1.1", "10.1.2.3", Some(UnnamedClient)),
            ("", "", "", "10.1.2.3", Some(UnnamedClient)),
            ("198.51.100.7, 192.0.2.1", "", "", "192.0.2.1", Some(UntrustedProxy)),
        ] {
            let headers = ProxyHeaders {
                x_forwarded_for: x_forwarded_for.into(),
                forwarded: forwarded.into(),
                x_real_ip: x_real_ip.into(),
            };
            assert_eq!(proxies.client([10, 1, 2, 3].into(), &headers), (client.parse().unwrap(), suspicion));
        }
    }

    #[test]
    fn an_ipv6_network_has_one_limit_and_the_blocklist_ignores_case() {
        let key = |text: &str| address::subscriber(text.parse().unwrap());
        assert_eq!(key("2001:db8:0:1::5"), key("2001:db8:0:1:ffff::9"));
        assert_ne!(key("2001:db8:0:1::5"), key("2001:db8:0:2::5"));
        assert_ne!(key("::ffff:192.0.2.1"), key("::ffff:192.0.2.2"));
        let denied = ["Eve@Example.com".parse().unwrap()].into();
        let admission = Admission::new(Rules { denied, ..Rules::default() });
        for buyer in ["eve@example.com", "EVE@EXAMPLE.COM"] {
            assert_eq!(admission.check(&buyer.parse().unwrap(), key("::1")), Err(Rejected::Denied));
        }
    }
}
