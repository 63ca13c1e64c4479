//! The URLs that hosting providers and other tools generate. Each is tested on a local server with a matching
//! configuration.

use std::path::Path;

use tenure_lab::patience::HANG;
use tenure_lab::server::{
    MariadbOptions, MariadbServer, PgBouncer, PostgresOptions, PostgresServer, RedisOptions, RedisServer,
};

use crate::support::{Launch, tenure, with_long_timeout};

#[derive(Clone, Copy)]
enum Outcome {
    /// The client connects. With TLS, the system trusts the certificate authority.
    Works,
    /// The provider has its own authority: the error is one sentence, and both fixes that it names work.
    Untrusted,
    /// The error is one sentence, with this advice.
    Refused(&'static str),
}
use Outcome::{Refused, Untrusted, Works};

const REDIS: [(&str, &str, Outcome); 11] = [
    ("Heroku", "rediss://:p%2Fw%3D@TLS", Untrusted),
    ("Heroku, for Celery", "rediss://:p%2Fw%3D@TLS/0?ssl_cert_reqs=none", Refused("verify=no")),
    ("Azure", "rediss://:p%2Fw=@TLS", Works),
    ("Azure, the key as it is", "rediss://:p/w=@TLS", Refused("%2F")),
    ("Azure, for .NET", "TLS,password=p/w=,ssl=True", Refused("redis:")),
    ("Upstash", "rediss://default:p%2Fw%3D@TLS", Works),
    ("Upstash, for redis-cli --tls", "redis://default:p%2Fw%3D@TLS", Refused("rediss://")),
    ("ElastiCache", "redis://:p%2Fw%3D@TLS?ssl=true", Works),
    ("Redis Cloud", "redis://default:p%2Fw%3D@PLAIN", Works),
    ("Aiven", "valkeys://default:p%2Fw%3D@TLS", Works),
    ("Django", "redis://:p%2Fw%3D@PLAIN?db=1", Works),
];

const POSTGRES: [(&str, &str, Outcome); 8] = [
    ("Heroku", "postgres://app:pw@TLS/DB", Untrusted),
    ("Azure", "postgresql://app:pw@TLS/DB?sslmode=require", Works),
    ("Neon", "postgresql://app:pw@TLS/DB?sslmode=require&channel_binding=require", Works),
    ("Supabase, its pooler", "postgresql://app:pw@PLAIN/DB?pgbouncer=true", Works),
    ("Prisma", "postgresql://app:pw@TLS/DB?schema=public&connection_limit=1&connect_timeout=10", Works),
    ("Django", "postgis://app:pw@TLS/DB?application_name=shop&target_session_attrs=read-write", Works),
    ("Django, as libpq would", "postgres://app:pw@TLS/DB?sslmode=prefer", Refused("sslmode=verify-full")),
    ("Spring", "jdbc:postgresql://TLS/DB?user=app&password=pw&ssl=true", Works),
];

const MYSQL: [(&str, &str, Outcome); 4] = [
    ("Aiven", "mysql://app:pw@TLS/DB?ssl-mode=REQUIRED", Untrusted),
    ("Prisma", "mysql://app:pw@TLS/DB?sslaccept=strict&connection_limit=5", Works),
    ("Spring", "jdbc:mysql://TLS/DB?user=app&password=pw&useSSL=true&serverTimezone=UTC", Works),
    ("Spring, with replicas", "jdbc:mariadb://TLS,TLS/DB", Refused("specify the primary")),
];

fn try_all(table: &[(&str, &str, Outcome)], (tls, plain): (u16, u16), database: &str, certificate: &Path) {
    for (provider, url, outcome) in table {
        // In capitals the name resolves to this machine, but counts as a remote host.
        let url =
            url.replace("TLS", &format!("LOCALHOST:{tls}")).replace("PLAIN", &format!("localhost:{plain}"));
        let url = with_long_timeout(&url.replace("DB", database));
        let first_commands = |url: &str| {
            let run = |words: &[&str]| {
                let mut command = tenure(words);
                if matches!(outcome, Works) {
                    command.env("SSL_CERT_FILE", certificate).env_remove("SSL_CERT_DIR");
                }
                command.env("TENURE_URL", url).finish()
            };
            let rejected = (!database.is_empty()).then(|| run(&["init"])).filter(|end| end.code() != 0);
            rejected.unwrap_or_else(|| run(&["run", "k", "--", "true"]))
        };
        let (advice, working) = match outcome {
            Works => (vec![], vec![url.clone()]),
            Untrusted => (
                vec!["ca=PATH", "verify=no"],
                vec![format!("{url}&ca={}", certificate.display()), format!("{url}&verify=no")],
            ),
            Refused(fix) => (vec![*fix], vec![]),
        };
        if !advice.is_empty() {
            let end = first_commands(&url);
            end.omits("w=").omits("pw");
            assert!([64, 69].contains(&end.code()) && end.err.lines().count() == 1, "{provider}: {end:?}");
            assert!(advice.iter().all(|fix| end.err.contains(fix)), "{provider}: {end:?}");
        }
        for url in working {
            first_commands(&url).exits(0);
        }
    }
}

#[test]
fn redis_urls_connect_or_name_the_fix() {
    // Providers disable `CONFIG`.
    let extra = ["--rename-command", "CONFIG", ""].map(str::to_owned).into();
    let options = RedisOptions { password: Some("p/w=".to_owned()), tls: true, extra, ..Default::default() };
    let server = RedisServer::start(options).unwrap();
    let ports = (server.tls_address().unwrap().port(), server.address().port());
    try_all(&REDIS, ports, "", &server.certificate());
}

#[test]
fn postgres_urls_connect_over_tls_or_name_the_fix() {
    let options = PostgresOptions { password: Some("pw".to_owned()), tls: true, ..Default::default() };
    let server = PostgresServer::start(options).unwrap();
    let pooler = PgBouncer::start(&server, HANG).unwrap();
    let ports = (server.address().port(), pooler.address().port());
    try_all(&POSTGRES, ports, server.database(), &server.certificate());
}

#[test]
fn mysql_urls_connect_over_tls_or_name_the_fix() {
    let options = MariadbOptions { password: Some("pw".to_owned()), tls: true, ..Default::default() };
    let server = MariadbServer::start(options).unwrap();
    try_all(&MYSQL, (server.address().port(), 0), server.database(), &server.certificate());
}
