//! Reads the servers of a URL from its hosts, and from the parameters that database drivers accept in their place.

use std::net::IpAddr;

use super::translate::Parameters;
use super::{invalid, percent_decode};
use crate::base::error::{Error, Result};

/// A host, and its port if the URL names one.
pub(super) type Server = (String, Option<u16>);

pub(super) fn parse_host(text: &str) -> Result<Server> {
    let (name, port) = match text.strip_prefix('[').and_then(|text| text.split_once(']')) {
        Some((address, rest)) => (address, rest.strip_prefix(':').unwrap_or(rest)),
        None => text.rsplit_once(':').unwrap_or((text, "")),
    };
    if name.is_empty() || name.contains(|c: char| c.is_control() || " []<>\\\"".contains(c)) {
        return Err(unreadable_host());
    }
    let port = parse_port(port)?;
    Ok((percent_decode(name, "host")?, port))
}

fn unreadable_host() -> Error {
    invalid("a host in the URL cannot be read").advice("use HOST:PORT, or [ADDRESS]:PORT for IPv6")
}

fn parse_port(text: &str) -> Result<Option<u16>> {
    let port = Some(text).filter(|port| !port.is_empty()).map(str::parse).transpose();
    port.map_err(|_| {
        invalid("a port in the URL cannot be read").advice("it must be a number from 1 to 65535")
    })
}

/// Applies the parameters `host`, `hostaddr` and `port`. As in libpq, they replace the hosts or ports before the path.
pub(super) fn with_parameters(written: &[Server], parameters: &Parameters) -> Result<Vec<Server>> {
    let mut servers = match hosts_in(&parameters.all("host"))? {
        named if named.is_empty() => written.to_vec(),
        named => inherit_ports(named, written),
    };
    let addresses = addresses(parameters)?;
    if servers.is_empty() {
        servers.extend(addresses.iter().map(|address| (address.to_string(), None)));
    }
    if !addresses.is_empty() && addresses.len() != servers.len() {
        let what =
            format!("the URL has {} hosts and {} addresses in hostaddr", servers.len(), addresses.len());
        return Err(invalid(what).advice("specify one address for each host"));
    }
    if servers.is_empty() && parameters.get("socket").is_some() {
        servers.push(("localhost".to_owned(), None));
    }
    let Some(ports) = parameters.get("port").filter(|ports| !ports.is_empty()) else { return Ok(servers) };
    let ports: Vec<_> = ports.split(',').map(parse_port).collect::<Result<_>>()?;
    if ports.len() > 1 && ports.len() != servers.len() {
        let what = format!("the URL has {} hosts and {} ports", servers.len(), ports.len());
        return Err(invalid(what).advice("specify one port, or one port for each host"));
    }
    Ok(servers.into_iter().zip(ports.into_iter().cycle()).map(|((host, _), port)| (host, port)).collect())
}

/// Reads `hostaddr`, which lists the addresses to connect to instead of resolving the hosts.
pub(super) fn addresses(parameters: &Parameters) -> Result<Vec<IpAddr>> {
    let Some(list) = parameters.get("hostaddr").filter(|list| !list.is_empty()) else {
        return Ok(Vec::new());
    };
    let addresses = list.split(',').map(str::parse).collect::<Result<_, _>>();
    addresses
        .map_err(|_| invalid("hostaddr in the URL must list IP addresses").advice("use host= for a name"))
}

/// Gives each host without a port that of the host which it replaces.
fn inherit_ports(mut servers: Vec<Server>, replaced: &[Server]) -> Vec<Server> {
    for (index, (_, port)) in servers.iter_mut().enumerate() {
        *port = port.or_else(|| replaced.get(index).or(replaced.first())?.1);
    }
    servers
}

/// Reads all values of one parameter. libpq takes the last as a list, and SQLAlchemy repeats `host=HOST:PORT`.
fn hosts_in(values: &[&str]) -> Result<Vec<Server>> {
    let is_repeated = values.iter().all(|value| has_port(value));
    let values = if is_repeated { values } else { &values[values.len() - 1..] };
    let hosts = values.iter().filter(|value| !value.is_empty()).flat_map(|value| value.split(','));
    let read = |host: &str| match host {
        "" => Err(unreadable_host()),
        host if has_port(host) || host.starts_with('[') => parse_host(host),
        host => Ok((host.to_owned(), None)),
    };
    hosts.map(read).collect()
}

/// Whether a host ends in a port. The directory of a socket and a bare IPv6 address may also contain colons.
fn has_port(host: &str) -> bool {
    !host.starts_with('/') && (host.matches(':').count() == 1 || host.contains("]:"))
}
