//! Puts TCP between two processes of a cluster, which otherwise meet at a Unix socket, so that a
//! test can break what lies between them.

use std::path::Path;

use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};
use tokio::net::{TcpStream, UnixListener};
use tokio::sync::watch;

/// Returns an alias for `address`, to be given to the roles of the cluster in `cluster_dir`. Their
/// connections to the alias are relayed to the TCP port at `address`.
///
/// While `silent` is true the relay holds back all that arrives, as when a switch breaks: neither
/// side gets an error.
pub fn line(cluster_dir: &Path, address: &str, silent: watch::Receiver<bool>) -> String {
    let alias = address.replace("127.0.0.1:", "127.0.0.2:");
    let listener = UnixListener::bind(cluster_dir.join("sockets").join(&alias)).expect("a socket");
    let address = address.to_owned();

    tokio::spawn(async move {
        while let Ok((near, _)) = listener.accept().await {
            let address = address.clone();
            let silent = silent.clone();
            tokio::spawn(async move {
                let Ok(far) = TcpStream::connect(&address).await else { return };
                // This fails if the other side has closed already, and so does the first read.
                let _ = wire::tcp::make_responsive(&far);

                let (near_reader, near_writer) = near.into_split();
                let (far_reader, far_writer) = far.into_split();
                tokio::select! {
                    () = carry(near_reader, far_writer, silent.clone()) => {}
                    () = carry(far_reader, near_writer, silent) => {}
                }
            });
        }
    });
    alias
}

async fn carry(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    mut silent: watch::Receiver<bool>,
) {
    let mut buffer = vec![0; 1 << 16];
    loop {
        // The end of a connection is held back as well.
        let len = from.read(&mut buffer).await.unwrap_or(0);
        if silent.wait_for(|silent| !silent).await.is_err()
            || len == 0
            || to.write_all(&buffer[..len]).await.is_err()
        {
            return;
        }
    }
}
