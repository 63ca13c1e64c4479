//! The server versions on which the tests run. A test keeps the manual's table equal to this list.

use super::Workspace;
use super::job::Tests;
use super::programs::{Kind, Program};

struct Product {
    /// The engine's name, which selects the tests.
    engine: &'static str,
    /// The targets from which those tests come.
    targets: &'static [&'static str],
    /// The version in Debian 12, which all other jobs use.
    installed: Option<&'static str>,
    /// The names for `cargo xtask download`, oldest first.
    versions: &'static [&'static str],
}

const ALL_TARGETS: &[&str] = &["suite", "suite_nightly", "it", "it_sale", "it_stores"];

static PRODUCTS: [Product; 7] = [
    Product {
        engine: "redis",
        targets: &["suite"],
        installed: Some("redis-7.0"),
        versions: &["redis-6.0", "redis-6.2", "redis-7.0", "redis-7.2", "redis-8.0"],
    },
    Product {
        engine: "redis",
        targets: &["suite"],
        installed: None,
        versions: &["valkey-8.1", "valkey-9.1"],
    },
    Product {
        engine: "postgres",
        targets: ALL_TARGETS,
        installed: Some("postgres-15"),
        versions: &["postgres-15", "postgres-18.6"],
    },
    Product { engine: "mysql", targets: &[], installed: Some("mariadb-10.11"), versions: &["mariadb-10.11"] },
    Product {
        engine: "mysql",
        targets: ALL_TARGETS,
        installed: None,
        versions: &["mysql-8.0.19", "mysql-9.6"],
    },
    Product {
        engine: "etcd",
        targets: ALL_TARGETS,
        installed: Some("etcd-3.4.23"),
        versions: &["etcd-3.4.23", "etcd-3.6.17", "etcd-3.7.4"],
    },
    Product {
        engine: "zookeeper",
        targets: ALL_TARGETS,
        installed: Some("zookeeper-3.8.0"),
        versions: &["zookeeper-3.8.0", "zookeeper-3.8.6", "zookeeper-3.9.4"],
    },
];

/// The groups of the suite in which a server's version matters most: the lock protocol, logins and maintenance.
const SERVER_GROUPS: [&str; 8] =
    ["admission", "claims", "maintenance", "owners", "queues", "renewals", "security", "startup"];

/// Returns the tests that depend on the server, for the oldest and the newest version of each product.
pub(super) fn on_outer_versions(workspace: &Workspace) -> impl Iterator<Item = Tests<'_>> {
    let versions = other_versions().filter(|(product, version)| product.is_outer(version));
    let all = versions.flat_map(|(product, version)| product.tests(workspace, version));
    all.filter_map(|tests| tests.only(|name| depends_on_server(tests.program, name)))
}

/// Returns the remaining tests, for the version that the seed selects.
pub(super) fn in_rotation(workspace: &Workspace) -> impl Iterator<Item = Tests<'_>> {
    let (product, version) = workspace.turns.pick(&Vec::from_iter(other_versions()));
    let is_outer = product.is_outer(version);
    let all = product.tests(workspace, version);
    all.filter_map(move |tests| tests.only(|name| !(is_outer && depends_on_server(tests.program, name))))
}

fn depends_on_server(program: &Program, test: &str) -> bool {
    let group = test.split("::").nth(1).unwrap_or_default();
    program.target == "it_stores"
        || program.kind_of(test) == Kind::OtherServers
        || (program.kind_of(test) == Kind::Suite && SERVER_GROUPS.contains(&group))
}

/// Returns the versions that are not installed.
fn other_versions() -> impl Iterator<Item = (&'static Product, &'static str)> {
    let all =
        PRODUCTS.iter().flat_map(|product| product.versions.iter().map(move |version| (product, *version)));
    all.filter(|(product, version)| product.installed != Some(version))
}

impl Product {
    fn is_outer(&self, version: &str) -> bool {
        self.versions.first() == Some(&version) || self.versions.last() == Some(&version)
    }

    /// Returns all tests of the engine, for one version.
    fn tests<'w>(&self, workspace: &'w Workspace, version: &'static str) -> impl Iterator<Item = Tests<'w>> {
        let programs =
            workspace.programs.iter().filter(|program| self.targets.contains(&program.target.as_str()));
        let sale = workspace.tests(Kind::Sale).filter(|_| self.targets.contains(&"it_sale"));
        let all = programs.map(Tests::all_of).chain(sale).chain(workspace.tests(Kind::OtherServers));
        all.filter_map(move |mut tests| {
            tests.server = Some(version);
            tests.only(|name| name.contains(self.engine))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_manual_lists_exactly_the_tested_versions() {
        let page = include_str!("../../../docs/reference/limits.md").to_lowercase();
        let (_, table) = page.split_once("## tested versions").unwrap();
        for product in &PRODUCTS {
            let (names, numbers): (Vec<_>, Vec<_>) =
                product.versions.iter().map(|version| version.split_once('-').unwrap()).unzip();
            let row = table.lines().find(|row| row.starts_with(&format!("| {}", names[0]))).unwrap();
            assert_eq!(row.split('|').nth(2).unwrap().trim(), numbers.join(", "), "{row}");
        }
    }
}
