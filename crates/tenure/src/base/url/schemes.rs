//! Tenure's URL schemes, and how the schemes and addresses of other drivers map to them. The `drivers` module handles
//! their parameters.

/// The scheme of the engine that has its own crate, and therefore no feature.
pub(crate) const KUBERNETES: &str = "kubernetes";

/// Normalizes a URL that was written for another driver or framework.
#[must_use]
pub fn spelled(url: &str) -> String {
    // A file name may end with a space.
    let url = if url.starts_with("sqlite:") { url } else { trim_value(url) };
    let wrappers = ["jdbc:", "r2dbc:pool:", "r2dbc:"];
    let url = wrappers.iter().find_map(|wrapper| url.strip_prefix(wrapper)).unwrap_or(url);
    let Some((scheme, rest)) = url.split_once(':') else { return url.to_owned() };
    let scheme = match scheme.strip_prefix("valkey") {
        Some(variant) => format!("redis{variant}"),
        None => scheme.to_owned(),
    };
    // SQLAlchemy appends the driver to the name of a database.
    let scheme = match (scheme.as_str(), scheme.split('+').next().unwrap_or_default()) {
        ("postgres", _) => "postgres",
        (_, "postgres" | "postgresql" | "postgis" | "pgsql" | "psql" | "pdo-pgsql" | "pdo_pgsql") => {
            "postgresql"
        }
        (
            _,
            "mysql" | "mysql2" | "mysqli" | "mysqlgis" | "mariadb" | "trilogy" | "pdo-mysql" | "pdo_mysql",
        ) => {
            return format!("mysql:{}", without_go_network(rest));
        }
        ("unix" | "redis-socket" | "redis+socket", _) => "redis+unix",
        ("redis-sentinel", _) => "redis+sentinel",
        ("rediss-sentinel", _) => "rediss+sentinel",
        ("rediscache", _) => "redis",
        ("sqlite3", _) => "sqlite",
        (_, "zookeeper") => "zk",
        (scheme, _) => scheme,
    };
    format!("{scheme}:{rest}")
}

/// Rewrites `tcp(HOST:PORT)`, which Go programs write in place of the host.
fn without_go_network(rest: &str) -> String {
    let unwrapped = rest.rsplit_once("tcp(").and_then(|(login, address)| {
        let (host, path) = address.split_once(")/")?;
        let is_host = (login == "//" || login.ends_with('@')) && !address.contains('@');
        is_host.then(|| format!("{login}{host}/{path}"))
    });
    unwrapped.unwrap_or_else(|| rest.to_owned())
}

/// Trims whitespace, and the surrounding quotes that some readers of `.env` files keep.
pub(crate) fn trim_value(text: &str) -> &str {
    let text = text.trim();
    ['"', '\''].into_iter().find_map(|quote| text.strip_prefix(quote)?.strip_suffix(quote)).unwrap_or(text)
}

/// Returns the scheme of a URL under its shortest name, or an empty string.
pub(crate) fn scheme(url: &str) -> &str {
    match url.split_once(':').map_or("", |(scheme, _)| scheme) {
        "postgresql" => "postgres",
        scheme => scheme,
    }
}

/// Recognizes the addresses of other tools that do not name their store, and says how to write them as a URL.
pub(crate) fn rewriting_advice(text: &str) -> Option<&'static str> {
    let has_keyword = |keyword: &str| text.split([' ', ';']).any(|word| word.starts_with(keyword));
    Some(match scheme(text) {
        "http" | "etcd3" | "etcd3+http" => "for etcd, write etcd://HOST:PORT,HOST:PORT",
        "https" | "etcd3+https" => "for etcd with TLS, write etcds://HOST:PORT,HOST:PORT",
        "tcp" => "for Redis, write redis://HOST:PORT",
        "tls" => "for Redis with TLS, write rediss://HOST:PORT",
        "sentinel" => "for Redis with Sentinel, write redis+sentinel://HOST:PORT,HOST:PORT?master=NAME",
        "k8s" | "kube" => "for Kubernetes, write kubernetes: or kubernetes://NAMESPACE",
        "s3a" | "minio" => "for S3, write s3://BUCKET/PREFIX",
        "file" => "for SQLite, write sqlite:PATH",
        _ if text == "local" => "for this user's own file, write local: with its colon",
        _ if text.contains("tcp(") || text.contains("unix(") => {
            "for MySQL, write mysql://USER:PASSWORD@HOST:PORT/DATABASE"
        }
        _ if has_keyword("host=") || has_keyword("dbname=") => {
            "for PostgreSQL, write postgres://USER:PASSWORD@HOST:PORT/DATABASE"
        }
        _ if text.contains(":2181") => "for ZooKeeper, write zk://HOST:PORT,HOST:PORT/PATH",
        _ => return None,
    })
}

/// Returns the Cargo feature that provides the engine for a scheme.
pub(crate) fn feature_of(scheme: &str) -> Option<&'static str> {
    Some(match scheme {
        "redis" | "rediss" | "redis+unix" | "redis+sentinel" | "rediss+sentinel" | "redis+cluster"
        | "rediss+cluster" | "redlock" | "redlocks" => "redis",
        "sqlite" | "local" => "sqlite",
        "postgres" | "postgresql" => "postgres",
        "mysql" => "mysql",
        "etcd" | "etcds" => "etcd",
        "zk" | "zks" => "zookeeper",
        "s3" => "s3",
        _ => return None,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schemes_of_other_drivers_are_rewritten() {
        for (theirs, ours) in [
            ("valkeys+cluster://h", "rediss+cluster://h"),
            ("unix:///run/redis.sock?db=1", "redis+unix:///run/redis.sock?db=1"),
            ("redis+socket:///run/redis.sock", "redis+unix:///run/redis.sock"),
            ("redis-sentinel://a,b?sentinelMasterId=m", "redis+sentinel://a,b?sentinelMasterId=m"),
            ("postgres://h/d", "postgres://h/d"),
            ("r2dbc:pool:postgresql://h/d", "postgresql://h/d"),
            ("postgresql+asyncpg://h/d", "postgresql://h/d"),
            ("trilogy://h/d", "mysql://h/d"),
            ("mysql://u:p@tcp(h:3307)/d?parseTime=true", "mysql://u:p@h:3307/d?parseTime=true"),
            ("mysql://u:a@tcp(b)/c@h/d", "mysql://u:a@tcp(b)/c@h/d"),
            ("sqlite3:db/locks.sqlite3", "sqlite:db/locks.sqlite3"),
            ("sqlite:a ", "sqlite:a "),
        ] {
            assert_eq!(spelled(theirs), ours);
        }
    }
}
