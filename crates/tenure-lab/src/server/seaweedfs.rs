//! A SeaweedFS server with its S3 gateway. It has the same bucket and keys as a [`MinioServer`], and its clients need
//! the same [isolation](MinioServer::isolate).

use std::io;
use std::path::PathBuf;
use std::process::Command;

use super::instance::{Server, Store};
use super::minio::{ACCESS_KEY_ID, DEFAULT_REGION, Request, SECRET_ACCESS_KEY};
use super::{MinioServer, free_port};

/// The services of the process, in the order of their ports.
const SERVICES: [&str; 4] = ["s3", "master", "volume", "filer"];

/// The store-specific part of a [`SeaweedfsServer`].
#[derive(Debug)]
pub struct Seaweedfs {
    grpc_ports: [u16; 4],
}

/// A running server. Its program `weed` is in the folder `TENURE_SEAWEEDFS_BIN`, or else on the `PATH`.
pub type SeaweedfsServer = Server<Seaweedfs>;

impl Store for Seaweedfs {
    const NAME: &'static str = "SeaweedFS";

    fn command(server: &SeaweedfsServer) -> io::Result<Command> {
        let data = server.folder().join(Seaweedfs::DATA);
        std::fs::create_dir_all(&data)?;
        let folder = std::env::var_os("TENURE_SEAWEEDFS_BIN").map_or_else(PathBuf::new, PathBuf::from);
        let mut command = Command::new(folder.join("weed"));
        command.env_clear().current_dir(data).env("HOME", server.folder());
        command.envs(std::env::var_os("PATH").map(|path| ("PATH", path)));
        command.envs([("AWS_ACCESS_KEY_ID", ACCESS_KEY_ID), ("AWS_SECRET_ACCESS_KEY", SECRET_ACCESS_KEY)]);
        command.args(["-logtostderr", "server", "-dir=.", "-filer", "-s3", "-s3.port.iceberg=0"]);
        command.args(["-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-master.telemetry=false"]);
        command.args(["-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"]);
        command.args(["-master.volumeSizeLimitMB=16", "-volume.max=40"]);
        for (index, service) in SERVICES.iter().enumerate() {
            command.arg(format!("-{service}.port={}", server.ports[index]));
            command.arg(format!("-{service}.port.grpc={}", server.store.grpc_ports[index]));
        }
        Ok(command)
    }

    fn serves(server: &SeaweedfsServer) -> bool {
        let put = |target: &str, body: &[u8]| {
            let request = Request { method: "PUT", target, headers: &[], body };
            request.send(server.address(), DEFAULT_REGION, None)
        };
        let bucket = format!("/{}", MinioServer::BUCKET);
        // The gateway answers before a volume can store an object.
        server.log().contains("S3 API Server")
            && put(&bucket, b"").is_ok()
            && put(&format!("{bucket}/ready"), b"ready").is_ok_and(|reply| reply.status == 200)
    }
}

impl Drop for Seaweedfs {
    fn drop(&mut self) {
        // No flag moves these sockets into the server's folder.
        for (service, port) in SERVICES.iter().zip(self.grpc_ports) {
            let _ = std::fs::remove_file(format!("/tmp/seaweedfs-{service}-grpc-{port}.sock"));
        }
    }
}

impl SeaweedfsServer {
    /// Starts a server and waits until its bucket can be used.
    ///
    /// # Errors
    /// If the server does not start or does not reply in time. The message has the end of its log.
    pub fn start() -> io::Result<SeaweedfsServer> {
        Server::started(|| {
            Server::new(Seaweedfs { grpc_ports: [free_port()?, free_port()?, free_port()?, free_port()?] })
        })
    }
}
