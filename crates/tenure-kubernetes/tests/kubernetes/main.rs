//! The Kubernetes engine on a real API server. All tests share one server, and each has its own namespace.

mod client_go;
mod credentials;
mod errors;
mod gateway;
mod kubeconfigs;
mod leases;
mod load;
mod process;
mod public_reports;
mod site;
mod the_page;
mod transport;
