//! A Varve cluster and a stock Postgres with the same data.

use harness::Cluster;

use crate::pgbench;
use crate::stock::Stock;

/// The two running servers that are compared.
pub struct Servers {
    pub cluster: Cluster,
    /// The URL of the cluster's branch main.
    pub url: String,
    pub stock: Stock,
    /// The scale of pgbench's tables; zero while there are none.
    pub scale: u32,
}

impl Servers {
    /// Starts both, without any table.
    pub fn start() -> Servers {
        let cluster = Cluster::start(&[]);
        Servers { url: cluster.url("main"), cluster, stock: Stock::start(), scale: 0 }
    }

    /// The servers that are `kept` from the previous part, or new ones.
    pub fn any(kept: &mut Option<Servers>) -> &mut Servers {
        kept.get_or_insert_with(Servers::start)
    }

    /// As [`Servers::any`], with pgbench's tables.
    pub fn loaded(kept: &mut Option<Servers>, scale: u32) -> &mut Servers {
        let servers = Servers::any(kept);
        if servers.scale != scale {
            servers.urls().into_iter().for_each(|url| pgbench::load(url, scale));
            servers.scale = scale;
        }
        servers
    }

    /// Varve's URL, then stock Postgres's.
    pub fn urls(&self) -> [&str; 2] {
        [&self.url, &self.stock.url]
    }
}
