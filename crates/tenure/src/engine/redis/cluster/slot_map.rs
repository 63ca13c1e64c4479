//! The map from hash slots to the addresses of their primaries.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::fmt;
use std::ops::RangeInclusive;
use std::sync::Arc;

use crate::base::error::{Error, ErrorKind, Result};
use crate::engine::redis::lock::slots::SLOTS;
use crate::engine::redis::options::Options;
use crate::engine::redis::resp::{Value, command, field};
use crate::engine::redis::server_error::{server_error, unexpected};

/// The endpoint of a node.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct Address {
    pub(super) host: String,
    pub(super) port: u16,
}

impl fmt::Display for Address {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}:{}", self.host, self.port)
    }
}

impl Address {
    /// Resolves an address that the node at this address has reported. An empty host means that node's own host.
    pub(super) fn named_by(&self, host: &str, port: u16) -> Address {
        let host = if host.is_empty() { &self.host } else { host };
        Address { host: host.to_owned(), port }
    }
}

/// Which node has each slot.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct SlotMap {
    /// Increases with each election, so a partitioned node reports a smaller value.
    pub(super) epoch: u64,
    /// The host names of the nodes that have one.
    pub(super) host_names: HashMap<Address, String>,
    /// The first slot of each range, with the address of its primary unless it is unassigned. Adjacent ranges differ,
    /// so equal assignments have equal maps.
    pub(super) slots: BTreeMap<u16, Option<Arc<Address>>>,
}

/// Returns the two commands whose replies describe the map.
pub(crate) fn map_request() -> Vec<u8> {
    [command(&[b"CLUSTER", b"INFO"]), command(&[b"CLUSTER", b"SLOTS"])].concat()
}

/// Returns the first slot of a node, by its own replies to [`map_request`].
pub(crate) fn first_slot_of(node: &Options, replies: &[Value]) -> Option<u16> {
    let address = Address { host: node.host.clone(), port: node.port };
    let map = SlotMap::read(replies, &address).ok()?;
    map.slots.into_iter().find(|(_, primary)| primary.as_deref() == Some(&address)).map(|(slot, _)| slot)
}

impl SlotMap {
    /// Parses the replies to [`map_request`].
    pub(super) fn read(replies: &[Value], asked: &Address) -> Result<SlotMap> {
        let (info, ranges) = match replies {
            [Value::Error(text), ..] | [_, Value::Error(text)]
                if text.contains("cluster support disabled") =>
            {
                let what = format!("{asked} is a standalone server, not a cluster node");
                return Err(Error::new(ErrorKind::Invalid, what).advice("connect with redis://"));
            }
            [Value::Error(text), ..] | [_, Value::Error(text)] => return Err(server_error(text)),
            [info, Value::List(ranges)] => (info.lossy(), ranges),
            other => return Err(unexpected(other)),
        };
        let epoch = field(&info, "cluster_current_epoch").and_then(|epoch| epoch.trim().parse().ok());
        let mut map =
            SlotMap { epoch: epoch.unwrap_or(0), host_names: HashMap::new(), slots: BTreeMap::new() };
        for range in ranges {
            let Value::List(range) = range else { return Err(unexpected(replies)) };
            let [first, last, Value::List(primary), ..] = &range[..] else { return Err(unexpected(replies)) };
            let [host, port, rest @ ..] = &primary[..] else { return Err(unexpected(replies)) };
            // The node's id is followed by a map of metadata.
            let metadata = |name: &[u8]| rest.get(1)?.get(name);
            let number = |value: &Value| value.count().and_then(|number| u16::try_from(number).ok());
            let (Some(first), Some(last), Some(port)) = (number(first), number(last), number(port)) else {
                return Err(unexpected(replies));
            };
            // In a cluster that prefers host names, `?` stands for a node that has none.
            let host =
                if host.text() == Some(b"?") { metadata(b"ip").unwrap_or_default() } else { host.lossy() };
            let address = asked.named_by(&host, port);
            if let Some(name) = metadata(b"hostname").filter(|name| !name.is_empty()) {
                map.host_names.insert(address.clone(), name);
            }
            map.assign(first..=last, address);
        }
        if map.slots.is_empty() {
            return Err(Error::new(
                ErrorKind::Unavailable,
                format!("{asked} reports no node that has slots"),
            ));
        }
        Ok(map)
    }

    pub(super) fn assign(&mut self, slots: RangeInclusive<u16>, address: Address) {
        let first = *slots.start();
        let end = (*slots.end()).min(SLOTS - 1) + 1;
        if first >= end {
            return;
        }
        let assigned = Some(Arc::new(address));
        let following = self.primary_of(end).cloned();
        self.slots.extract_if(first..=end, |_, _| true).for_each(drop);
        for (slot, primary) in [(first, assigned), (end, following)] {
            if self.primary_of(slot) != primary.as_ref() {
                self.slots.insert(slot, primary);
            }
        }
    }

    pub(super) fn address_of(&self, slot: u16) -> Option<&Address> {
        self.primary_of(slot).map(Arc::as_ref)
    }

    pub(super) fn primary_of(&self, slot: u16) -> Option<&Arc<Address>> {
        self.slots.range(..=slot).next_back()?.1.as_ref()
    }

    /// Returns the sorted addresses of all nodes that have slots.
    pub(super) fn addresses(&self) -> Vec<Address> {
        let ranges = self.slots.values().filter_map(Option::as_deref);
        ranges.collect::<BTreeSet<_>>().into_iter().cloned().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn text(text: &str) -> Value {
        Value::Text(text.as_bytes().to_vec())
    }

    fn range(first: i64, last: i64, host: Value, port: i64) -> Value {
        let node = |port| Value::List(vec![host.clone(), Value::Int(port), text("id"), Value::List(vec![])]);
        Value::List(vec![Value::Int(first), Value::Int(last), node(port), node(port + 1)])
    }

    proptest::proptest! {
        #[test]
        fn the_ranges_equal_a_table_of_all_slots(
            assignments in proptest::collection::vec((0..12_u16, 0..12_u16, 0..3_u16), 0..8),
        ) {
            let address = |port| Address { host: "a".to_owned(), port };
            let mut map = SlotMap::default();
            let mut table = BTreeMap::new();
            for (first, last, port) in assignments {
                map.assign(first..=last, address(port));
                table.extend((first..=last).map(|slot| (slot, address(port))));
            }
            for slot in 0..14 {
                assert_eq!(map.address_of(slot), table.get(&slot));
            }
            let mut slot_by_slot = SlotMap::default();
            for (slot, address) in table {
                slot_by_slot.assign(slot..=slot, address);
            }
            assert_eq!(map, slot_by_slot);
        }
    }

    #[test]
    fn the_replies_of_a_node_are_parsed() {
        let info = text("cluster_state:ok\r\ncluster_current_epoch:7\r\n");
        let asked = Address { host: "seed".to_owned(), port: 1 };
        let slots = vec![range(0, 99, text("a"), 7000), range(100, 16383, Value::Nil, 7002)];
        let mut map = SlotMap::read(&[info.clone(), Value::List(slots)], &asked).unwrap();
        assert_eq!(map.epoch, 7);
        let address = |host: &str, port| Address { host: host.to_owned(), port };
        assert_eq!(map.address_of(99), Some(&address("a", 7000)));
        assert_eq!(map.address_of(100), Some(&address("seed", 7002)));
        assert_eq!(map.addresses(), [address("a", 7000), address("seed", 7002)]);
        map.assign(0..=99, address("b", 1));
        assert_eq!(map.addresses(), [address("b", 1), address("seed", 7002)]);

        // One node lacks a host name in a cluster that prefers them, and the other reports one with its address.
        let node = |host: &str, name: &str, value: &str| {
            let more = Value::List(vec![text(name), text(value)]);
            Value::List(vec![text(host), Value::Int(7), text("id"), more])
        };
        let slots = [node("?", "ip", "10.0.0.1"), node("10.0.0.2", "hostname", "b.example")];
        let slots = slots
            .into_iter()
            .zip([0, 9])
            .map(|(node, slot)| Value::List(vec![Value::Int(slot), Value::Int(slot), node]));
        let map = SlotMap::read(&[info.clone(), Value::List(slots.collect())], &asked).unwrap();
        assert_eq!(map.addresses(), [address("10.0.0.1", 7), address("10.0.0.2", 7)]);
        assert_eq!(map.host_names, HashMap::from([(address("10.0.0.2", 7), "b.example".to_owned())]));

        let error = SlotMap::read(&[info, Value::List(vec![])], &asked).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Unavailable);
        let disabled = Value::Error("ERR This instance has cluster support disabled".to_owned());
        let error = SlotMap::read(&[disabled.clone(), disabled], &asked).unwrap_err();
        assert_eq!(error.kind(), ErrorKind::Invalid);
    }
}
