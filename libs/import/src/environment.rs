//! Lets `pg_dump` and libpq's other programs log in to a source as Varve itself does.

use std::ffi::OsString;
use std::path::PathBuf;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;

use crate::address::{Address, SslMode};
use crate::tls;

/// The name of the file that gets the client's secret key.
pub const KEY_FILE: &str = "key.pem";
/// A path that cannot exist. It keeps libpq from the files in the home of the cluster's user.
const NO_FILE: &str = "/dev/null/none";

/// The variables of this process that libpq does not read.
pub fn without_libpq() -> impl Iterator<Item = (OsString, OsString)> {
    std::env::vars_os().filter(|(name, _)| !name.as_encoded_bytes().starts_with(b"PG"))
}

impl Address {
    /// The variables with which libpq's programs connect there. A command line would show the
    /// password to all users of the host.
    ///
    /// `write` takes a name and a content, and makes a file that only its owner can read.
    pub fn environment(
        &self,
        write: impl Fn(&str, &str) -> anyhow::Result<PathBuf>,
    ) -> anyhow::Result<Vec<(&'static str, String)>> {
        let (names, ports): (Vec<_>, Vec<_>) =
            self.hosts.iter().map(|(name, port)| (name.as_str(), port.to_string())).unzip();
        let mut all = vec![
            ("PGHOST", names.join(",")),
            ("PGPORT", ports.join(",")),
            ("PGUSER", self.user.clone()),
            ("PGDATABASE", self.database.clone()),
            ("PGPASSFILE", NO_FILE.into()),
            ("PGSSLCRL", NO_FILE.into()),
            ("PGGSSENCMODE", "disable".into()),
        ];
        all.extend(self.password.clone().map(|password| ("PGPASSWORD", password)));
        let parameters = self.parameters().into_iter();
        all.extend(parameters.filter_map(|(_, variable, value)| Some((variable, value?))));

        // libpq has `sslrootcert=system` only from 16 on, and not for `verify-ca`.
        let authorities = match &self.authorities {
            None if self.ssl_mode >= SslMode::VerifyCa => {
                Some(tls::authorities(self)?.iter().map(|own| as_pem(own)).collect())
            }
            named => named.clone(),
        };
        for (variable, name, content) in [
            ("PGSSLROOTCERT", "authorities.pem", &authorities),
            ("PGSSLCERT", "certificate.pem", &self.certificate),
            ("PGSSLKEY", KEY_FILE, &self.key),
        ] {
            let path = content.as_ref().map(|content| write(name, content)).transpose()?;
            all.push((variable, path.map_or(NO_FILE.into(), |path| path.display().to_string())));
        }
        Ok(all)
    }
}

fn as_pem(certificate: &[u8]) -> String {
    let lines = Vec::from_iter(certificate.chunks(48).map(|line| STANDARD.encode(line)));
    format!("-----BEGIN CERTIFICATE-----\n{}\n-----END CERTIFICATE-----\n", lines.join("\n"))
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    #[test]
    fn libpq_gets_all_that_was_given_and_no_file_of_the_host() {
        let text = "host=a,b hostaddr=10.0.0.1, user=c channel_binding=require sslmode=verify-ca";
        let mut address: Address = text.parse().unwrap();
        (address.authorities, address.key) = (Some(as_pem(&[7; 100])), Some("secret".into()));
        assert_eq!(tls::authorities(&address).unwrap()[0].as_ref(), [7; 100]);

        let all = BTreeMap::from_iter(address.environment(|name, _| Ok(name.into())).unwrap());
        let values = ["PGHOSTADDR", "PGCHANNELBINDING", "PGSSLROOTCERT", "PGSSLKEY", "PGSSLCERT"]
            .map(|name| all[name].as_str());
        assert_eq!(values, ["10.0.0.1,", "require", "authorities.pem", KEY_FILE, NO_FILE]);
    }
}
