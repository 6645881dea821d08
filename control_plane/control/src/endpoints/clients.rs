//! A project's rules for its clients, as the management API has them.

use catalog::clients::Clients;
use serde::{Deserialize, Serialize};
use wire::http::{ApiError, ErrorCode};
use wire::proxy::parse_network;

use super::sleep::check_seconds;

/// Each login reads the whole list.
const NETWORKS_MAX: usize = 1000;

/// The rules, or a change of them in which what is absent stays. They count from the next login.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, utoipa::ToSchema)]
#[serde(deny_unknown_fields)]
pub struct ClientRules {
    /// Only clients from these addresses and networks get through the proxy; all if the list is
    /// empty.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub allowed_addresses: Option<Vec<String>>,
    /// Only clients with TLS do.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub require_tls: Option<bool>,
    /// Endpoints without a setting of their own sleep after this time without work; never if it is
    /// 0. A new project begins with 300.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sleep_after_seconds: Option<u64>,
}

impl ClientRules {
    /// The rules in the catalog.
    pub fn of(Clients { access, sleep_after_seconds, .. }: &Clients) -> ClientRules {
        ClientRules {
            allowed_addresses: Some(
                access.allowed_addresses.iter().map(ToString::to_string).collect(),
            ),
            require_tls: Some(access.requires_tls),
            sleep_after_seconds: Some(sleep_after_seconds.unwrap_or_default()),
        }
    }

    /// Whether this changes nothing.
    pub fn is_empty(&self) -> bool {
        *self == ClientRules::default()
    }

    /// Makes this change.
    pub fn apply(&self, clients: &mut Clients) -> Result<(), ApiError> {
        let invalid = |message| ApiError::bad_request(ErrorCode::ProjectInvalid, message);
        if let Some(list) = &self.allowed_addresses {
            if list.len() > NETWORKS_MAX {
                return Err(invalid(format!("a project may allow {NETWORKS_MAX} networks")));
            }
            let networks: Result<_, _> = list.iter().map(|text| parse_network(text)).collect();
            clients.access.allowed_addresses = networks.map_err(invalid)?;
        }

        check_seconds(self.sleep_after_seconds)?;
        if let Some(seconds) = self.sleep_after_seconds {
            clients.sleep_after_seconds = (seconds > 0).then_some(seconds);
        }
        clients.access.requires_tls = self.require_tls.unwrap_or(clients.access.requires_tls);
        Ok(())
    }
}
