//! `varve ca` and `varve domain`

use clap::Args;
use control::api::{self, Authority};
use control::status::ClusterStatus;

use crate::cli::{Options, Session, confirm, print, print_json};

/// Options of `varve ca`.
#[derive(Args)]
pub struct Ca {
    /// Make a new authority first, as after the theft of a host.
    #[arg(long)]
    renew: bool,
}

impl Ca {
    /// Prints the certificate.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let session = Session::open(options)?;
        let authority: Authority = if self.renew {
            let loss = "Clients that verify the cluster cannot connect until they have the new \
                        certificate.";
            confirm::ask(options, || Ok(Some(loss.into())))?;
            session.wait(session.api.post("/v1/ca", &()))?
        } else {
            session.wait(session.api.get("/v1/ca", &[]))?
        };
        if options.json { print_json(&authority) } else { print(authority.certificate.trim_end()) }
    }
}

/// Options of `varve domain`.
#[derive(Args)]
pub struct Domain {
    /// A name like db.example.com, all of whose subdomains lead to the nodes; or 'none'.
    #[arg(value_name = "DOMAIN|none")]
    name: Option<String>,
}

impl Domain {
    /// Sets the domain if one is given, and prints it.
    pub fn run(self, options: &Options) -> anyhow::Result<()> {
        let session = Session::open(options)?;
        let mut now: api::Domain = session.wait(session.api.get("/v1/domain", &[]))?;
        if let Some(name) = self.name {
            let new = api::Domain { domain: Some(name).filter(|name| name != "none") };
            confirm::ask(options, || {
                let status: ClusterStatus = session.wait(session.api.get("/v1/status", &[]))?;
                let takes_port =
                    now.domain.is_none() && new.domain.is_some() && !status.nodes.is_empty();
                let loss = "Port 5432 then belongs to the proxy, which refuses clients that name \
                            no endpoint. 'varve connection-string' prints their string.";
                Ok(takes_port.then(|| loss.into()))
            })?;
            now = session.wait(session.api.put("/v1/domain", &new))?;
        }

        match &now.domain {
            _ if options.json => print_json(&now),
            Some(domain) => print(format_args!("Each endpoint has the host name ID.{domain}.")),
            None => print("The cluster has no domain."),
        }
    }
}
