//! Reads how the user has named the source of an import.

use std::path::Path;

use anyhow::{Context as _, ensure};
use control::imports::Server;
use import::address::{self, Address};

/// The server that `text` names; `None` if it is a path.
pub fn read(text: &str) -> anyhow::Result<Option<Server>> {
    if !address::is_url(text) {
        ensure!(
            Path::new(text).exists() || !text.contains([':', '=']),
            "a server's URL begins with postgresql://"
        );
        return Ok(None);
    }
    let url = address::with_variables(text, |name| std::env::var(name).ok());
    let address: Address = url.parse().map_err(anyhow::Error::msg)?;
    let read = |file: String| {
        std::fs::read_to_string(&file).with_context(|| format!("cannot read {file}"))
    };
    Ok(Some(Server {
        url,
        password: std::env::var("PGPASSWORD").ok(),
        authorities: address.authorities_file.map(read).transpose()?,
        ..Server::default()
    }))
}
