//! A leader, and an observer that receives the leader's transactions through a proxy.

use tempfile::TempDir;
use tenure_lab::proxy::{Opaque, Proxy};
use tenure_lab::server::{ZookeeperOptions, ZookeeperServer, free_port};

pub(super) struct Ensemble {
    pub(super) leader: ZookeeperServer,
    pub(super) observer: ZookeeperServer,
    pub(super) link: Proxy,
    _data: TempDir,
}

impl Ensemble {
    pub(super) fn start(observer_settings: &[&str]) -> Ensemble {
        let data = TempDir::new().unwrap();
        let [quorum, election, observer_quorum, observer_election] = [(); 4].map(|()| free_port().unwrap());
        let start = |id: u8, leader_port: u16, settings: &[&str]| {
            let folder = data.path().join(id.to_string());
            std::fs::create_dir(&folder).unwrap();
            std::fs::write(folder.join("myid"), id.to_string()).unwrap();
            let mut options = ZookeeperOptions::default();
            options
                .extra
                .extend(["standaloneEnabled=false", "initLimit=400", "syncLimit=400"].map(str::to_owned));
            options.extra.extend([
                format!("dataDir={}", folder.display()),
                format!("server.1=127.0.0.1:{leader_port}:{election}"),
                format!("server.2=127.0.0.1:{observer_quorum}:{observer_election}:observer"),
            ]);
            options.extra.extend(settings.iter().map(|&setting| setting.to_owned()));
            ZookeeperServer::start(options).unwrap()
        };
        let leader = start(1, quorum, &[]);
        let link = Proxy::start(([127, 0, 0, 1], quorum).into(), Opaque).unwrap();
        let observer = start(2, link.address().port(), observer_settings);
        Ensemble { leader, observer, link, _data: data }
    }
}
