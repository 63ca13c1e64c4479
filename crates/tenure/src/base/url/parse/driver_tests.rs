//! What the parameters of other drivers mean, or why they are rejected.

use super::*;

fn read(text: &str) -> Result<Url> {
    let scheme = text.split(':').next().unwrap();
    Url::of(text, &[scheme], &["db", "socket"])
}

/// The servers, the login, the path, the TLS mode and `options`, as one line.
fn meaning(text: &str) -> String {
    let url = read(text).unwrap_or_else(|error| panic!("{text}: {error}"));
    let servers: Vec<_> =
        url.servers(1).unwrap().iter().map(|(host, port)| format!("{host}:{port}")).collect();
    let mut words = vec![format!(
        "{}:{}@{}{}",
        url.user,
        url.password.as_deref().unwrap_or(""),
        servers.join(","),
        url.path
    )];
    words.extend(url.is_secure().unwrap().then(|| "tls".to_owned()));
    let shown = ["db", "prefix", "socket", "ca", "master", "options"];
    words.extend(shown.iter().filter_map(|name| Some(format!("{name}={}", url.parameter(name)?))));
    words.join(" ")
}

#[test]
fn parameters_that_select_the_store_are_honored() {
    for (url, wanted) in [
        ("postgres:///d?host=127.0.0.1&port=5433", ":@127.0.0.1:5433/d"),
        ("postgres://localhost:7/d?port=8&dbname=e&user=u&password=p", "u:p@localhost:8/e"),
        ("postgres://localhost:7/d?host=a,b", ":@a:7,b:7/d tls"),
        ("postgres:///d?host=a,::1&port=2,3", ":@a:2,::1:3/d tls"),
        ("postgres://u@/d?host=a:2&host=b:3", "u:@a:2,b:3/d tls"),
        ("postgres:///d?host=a&host=/run/a:b", ":@/run/a:b:1/d"),
        ("postgres:///d?hostaddr=127.0.0.1", ":@127.0.0.1:1/d"),
        ("postgres://localhost/d?hostaddr=192.0.2.1", ":@localhost:1/d tls"),
        (
            "postgres://localhost/d?search_path=a,+b&options=-cx%3D1",
            r":@localhost:1/d options=-cx=1 -c search_path=a,\ b",
        ),
        ("postgres://localhost/d?options[role]=r", ":@localhost:1/d options=-c role=r"),
        ("mysql://u:p@/d?unix_socket=/run/s", "u:p@localhost:1/d socket=/run/s"),
        ("mysql://localhost/d?host=h&port=2&database=e", ":@h:2/e tls"),
        ("redis://h?username=u&password=p&database=3&keyPrefix=a:", "u:p@h:1 db=3 prefix=a:"),
        ("redis://h?prefix=a&prefix=b", ":@h:1 prefix=b"),
        ("redis://h?keyPrefix=a&prefix=b&keyPrefix=b", ":@h:1 prefix=b"),
        ("redis+sentinel://h?sentinelMasterId=m", ":@h:1 master=m"),
        ("etcd://h?namespace=a/&dial-timeout=5s", ":@h:1 prefix=a/"),
    ] {
        assert_eq!(meaning(url), wanted, "{url}");
    }
}

#[test]
fn no_request_for_tls_is_lost() {
    for query in [
        "tls=true",
        "ssl=1",
        "sslnegotiation=direct",
        "requireSSL=true",
        "useSSL=false&requireSSL=true",
        "sslMode=REQUIRED&useSSL=false",
        "verifyServerCertificate=true",
        "ssl_verify_identity=True",
        "ssl=%7B%22rejectUnauthorized%22:true%7D",
        "tls=skip-verify&verify=no",
        "ssl=true&sslmode=verify-ca",
        "sslmode=require&sslaccept=strict",
        "sslmode=prefer&ssl=true",
        "sslmode=verify-full&ssl-mode=preferred&useSSL=false",
    ] {
        for scheme in ["mysql", "postgres", "redis"] {
            assert_eq!(meaning(&format!("{scheme}://localhost?{query}")), ":@localhost:1 tls", "{query}");
        }
    }
    assert_eq!(meaning("mysql://h?useSSL=false&verifyServerCertificate=false&requireSSL=false"), ":@h:1");
    assert_eq!(meaning("mysql://h?sslMode=PREFERRED&useSSL=false"), ":@h:1");
}

#[test]
fn the_default_mode_of_sqlx_is_the_default_of_tenure() {
    let query = "sslmode=prefer&statement-cache-capacity=100";
    assert_eq!(meaning(&format!("postgres://localhost?{query}")), ":@localhost:1");
    assert_eq!(meaning(&format!("postgres://h?{query}&sslrootcert=file%3A+%2Fca")), ":@h:1 tls ca=/ca");
    assert_eq!(
        meaning("mysql://h?ssl-mode=PREFERRED&charset=utf8mb4&statement-cache-capacity=100"),
        ":@h:1 tls"
    );
}

#[test]
fn what_cannot_be_honored_is_rejected_by_name() {
    for (url, part) in [
        ("postgres://h?service=secret", "\"service\""),
        ("postgres://h?require_auth=secret", "\"require_auth\""),
        ("postgres://h?sslcrl=secret", "revoked"),
        ("postgres://h?gssencmode=require", "\"gssencmode\""),
        ("postgres://h?ssl_min_protocol_version=TLSv1.3", "on the server"),
        ("postgres://h?targetServerType=secondary", "accepts writes"),
        ("postgres://h?socket=/secret", "host=DIRECTORY"),
        ("postgres://h?port=secret", "port"),
        ("postgres://h?port=1,2", "1 hosts and 2 ports"),
        ("postgres://h?hostaddr=secret", "IP addresses"),
        ("postgres://h?sslmode=no-verify", "verify=no"),
        ("mysql://h?tls=skip-verify", "verify=no"),
        ("mysql://h?useSSL=true&verifyServerCertificate=false", "verify=no"),
        ("mysql://h?requireSSL=true&sslmode=disable", "more security"),
        ("mysql://h?verifyServerCertificate=true&verify=no", "more security"),
        ("mysql://h?ssl_verify_identity=1&sslmode=verify-ca", "more security"),
        ("mysql://h?requireSSL=secret", "true or false"),
        ("mysql://h?read_default_file=secret", "\"read_default_file\""),
        ("redis://h?master_name=secret", "redis+sentinel://"),
        ("redis://h?addr=secret", "redis+cluster://"),
        ("redis://h?prefix=secret&keyPrefix=b", "prefix and keyPrefix"),
        ("redis://h?db=1&database=2", "db and database"),
        ("postgres://h?user=a&username=secret", "user and username"),
        ("redis://h?port=2", "\"port\""),
        ("redis://h?namespace=secret", "prefix="),
        ("zk://h?backup=secret", "list all servers"),
        ("redis://h?parseTime=true", "unknown parameter"),
        ("redis://h?Prefix=secret", "unknown parameter"),
    ] {
        let Err(error) = read(url) else { panic!("{url} is accepted") };
        let message = format!("{error:?}");
        assert!(message.contains(part) && !message.contains("secret"), "{url}: {message}");
    }
}

#[test]
fn only_tuning_parameters_are_listed_as_ignored() {
    let url = "mysql://h/d?user=u&password=p&parseTime=true&useSSL=true&socket_timeout=5&port=2&nonsense=1";
    assert_eq!(redact::ignored_parameters(url), ["parseTime", "socket_timeout"]);
    assert_eq!(redact::ignored_parameters("sqlite:a?mode=rwc&_busy_timeout=5"), ["_busy_timeout"]);
}

#[test]
fn a_request_for_a_certificate_never_connects_unverified() {
    for (url, part) in [
        ("redis://h?ssl_cert_reqs=required", "use rediss://"),
        ("redis://h?ssl_cert_reqs=CERT_REQUIRED&ssl=false", "use rediss://"),
        ("redis://h?ssl_cert_reqs=2", "use rediss://"),
        ("redis://h?verifyPeer=FULL", "use rediss://"),
        ("redis://h?verify=yes", "rediss:"),
        ("redis+unix:///s?ssl_cert_reqs=required", "use rediss://"),
        ("redis+cluster://h?ssl_cert_reqs=required", "use rediss+cluster://"),
        ("redlock://a,b,c?ssl_cert_reqs=required", "use redlocks://"),
        ("etcd://h?ssl_cert_reqs=required", "use etcds://"),
        ("mysql://localhost?ssl_cert_reqs=required", "sslmode=verify-full"),
        ("postgres://h?verify=yes&sslmode=disable", "remove one of the two"),
        ("rediss://h?ssl_cert_reqs=required&verify=no", "more security"),
        ("rediss://h?verifyPeer=FULL&verify=no", "more security"),
        ("rediss://h?verifyPeer=NONE", "verify=no"),
        ("rediss://h?ssl_cert_reqs=CERT_NONE", "verify=no"),
    ] {
        let Err(error) = read(url).and_then(|url| url.is_secure()) else { panic!("{url} is accepted") };
        assert!(error.to_string().contains(part), "{url}: {error}");
    }
    for url in [
        "rediss://h?ssl_cert_reqs=required",
        "redis://h?ssl_cert_reqs=required&ssl=true",
        "rediss://h?verifyPeer=FULL",
        "postgres://h?verify=yes",
    ] {
        assert_eq!(meaning(url), ":@h:1 tls", "{url}");
    }
    assert_eq!(meaning("postgres://localhost?verify=yes"), ":@localhost:1 tls");
    assert_eq!(meaning("redis://h?ssl_cert_reqs=none"), ":@h:1");
}
