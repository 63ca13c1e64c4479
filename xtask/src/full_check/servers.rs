//! The server versions on which the tests run. A test keeps the manual's table equal to this list.

use super::Workspace;
use super::job::Tests;
use super::programs::Kind;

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

const PRODUCTS: [Product; 7] = [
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

/// Returns each engine's tests, once for every version that is not installed.
pub(super) fn tests(workspace: &Workspace) -> Vec<Tests<'_>> {
    let mut repeated = Vec::new();
    for product in &PRODUCTS {
        let programs =
            workspace.programs.iter().filter(|program| product.targets.contains(&program.target.as_str()));
        let candidates = programs.map(Tests::all_of).chain(workspace.tests(Kind::OtherServers));
        for mut tests in candidates.filter_map(|tests| tests.only(|name| name.contains(product.engine))) {
            for version in
                product.versions.iter().copied().filter(|version| Some(*version) != product.installed)
            {
                tests.server = Some(version);
                repeated.push(tests.clone());
            }
        }
    }
    repeated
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
