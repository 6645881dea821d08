//! What the holder of an API key may do (hazard H-V12). No IO.
//!
//! A key for a project reaches only the routes that are listed here, so a new route is closed to it
//! until it is added.

use axum::http::Method;

/// Where nodes have each other run statements as a superuser.
pub const TASKS_PATH: &str = "/v1/machine/endpoints/{id}/tasks";
/// Where they pass on requests about warming.
pub const WARMING_PATH: &str = "/v1/machine/endpoints/{id}/warming";

/// The holder of a key.
#[derive(Clone, Copy)]
pub struct Holder<'a> {
    /// The key's project; `None` for the whole cluster.
    pub project: Option<&'a str>,
    /// Whether it may change only its own branches.
    pub has_own_branches: bool,
}

/// A request.
pub struct Wish<'a> {
    /// Its method.
    pub method: &'a Method,
    /// The project that its route is in, if any.
    pub project: Option<&'a str>,
    /// Its route: within that project, as in `/branches/{name}`, or else whole.
    pub route: &'a str,
    /// Whether the branch in its path was made with this key.
    pub is_own_branch: bool,
}

/// Who needs no more rights than these.
#[derive(PartialEq, Eq)]
enum Need {
    /// Any key of the project.
    Any,
    /// A key for the whole project, or the one that has made the branch.
    Branch,
    /// A key for the whole project.
    Project,
}

/// What a project's route takes; `None` if only an administrator may use it. Limits, Postgres's
/// settings and raw pages would let an owner get around what the administrator has decided.
fn need(method: &Method, route: &str) -> Option<Need> {
    Some(match (method.as_str(), route) {
        ("GET", "" | "/branches" | "/branches/{name}" | "/history" | "/tree")
        | ("GET", "/branches/{name}/lsn" | "/branches/{name}/history")
        | ("POST", "/branches") => Need::Any,

        ("DELETE", "/branches/{name}")
        | ("GET", "/branches/{name}/login" | "/branches/{name}/space")
        | ("POST", "/branches/{name}/restore" | "/branches/{name}/reset")
        | ("POST", "/branches/{name}/rename" | "/branches/{name}/renew")
        | ("PUT", "/branches/{name}/expiry" | "/branches/{name}/history")
        | ("GET", "/endpoints/{branch}/connection" | "/endpoints/{branch}/log")
        | ("GET", "/endpoints/{branch}/problems")
        | ("POST", "/endpoints/{branch}/start" | "/endpoints/{branch}/stop")
        | ("POST", "/endpoints/{branch}/restart")
        | ("GET" | "POST", "/endpoints/{branch}/warm")
        | ("PUT", "/endpoints/{branch}/sleep")
        | ("GET" | "POST", "/branches/{name}/roles" | "/branches/{name}/databases")
        | ("GET" | "POST", "/branches/{name}/roles/{role}/password")
        | ("DELETE", "/branches/{name}/roles/{role}")
        | ("PUT" | "DELETE", "/branches/{name}/databases/{database}")
        | ("GET", "/branches/{name}/diff" | "/branches/{name}/layers")
        | ("POST", "/branches/{name}/sql") => Need::Branch,

        ("GET", "/endpoints" | "/space" | "/config" | "/import" | "/branch-script")
        | ("PUT", "/branches/{name}/protection")
        | ("PUT" | "DELETE", "/branch-script") => Need::Project,
        _ => return None,
    })
}

/// Fails with the reason if `holder` may not do that.
pub fn check(holder: Holder<'_>, wish: &Wish<'_>) -> Result<(), String> {
    if wish.route == node::public::authority::KEY_PATH {
        return Err("no API key gets the key of the certificate authority".into());
    }
    if [TASKS_PATH, WARMING_PATH].contains(&wish.route) {
        return Err("only nodes use this route".into());
    }
    let Some(own) = holder.project else { return Ok(()) };
    if wish.method == Method::GET && ["/v1/ca", "/v1/openapi.json"].contains(&wish.route) {
        return Ok(());
    }

    let need = wish.project.and_then(|_| need(wish.method, wish.route));
    match need {
        None => Err(format!("this needs a key for the cluster, and this one is for '{own}'")),
        Some(_) if wish.project != Some(own) => Err(format!("this key is for the project '{own}'")),
        Some(Need::Branch) if holder.has_own_branches && !wish.is_own_branch => {
            Err("this key may do that only with the branches that were made with it".into())
        }
        Some(Need::Project) if holder.has_own_branches => {
            Err("this needs a key for the whole project".into())
        }
        Some(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_kind_of_key_may_do_what_the_next_one_may_and_more() {
        let holders = [(None, false), (Some("shop"), false), (Some("shop"), true)]
            .map(|(project, has_own_branches)| Holder { project, has_own_branches });
        let shop = Some("shop");
        for (method, project, route, is_own_branch, allowed) in [
            (Method::POST, shop, "/branches", false, 3),
            (Method::DELETE, shop, "/branches/{name}", true, 3),
            (Method::DELETE, shop, "/branches/{name}", false, 2),
            (Method::GET, shop, "/endpoints", false, 2),
            (Method::PUT, shop, "/branches/{name}/protection", true, 2),
            (Method::DELETE, Some("blog"), "/branches/{name}", true, 1),
            (Method::DELETE, shop, "", false, 1),
            (Method::GET, shop, "/not-listed", true, 1),
            (Method::POST, None, "/v1/api-keys", false, 1),
            (Method::GET, None, node::public::authority::KEY_PATH, false, 0),
            (Method::POST, None, WARMING_PATH, false, 0),
        ] {
            let wish = Wish { method: &method, project, route, is_own_branch };
            let outcomes = holders.map(|holder| check(holder, &wish).is_ok());
            assert_eq!(outcomes, [0, 1, 2].map(|rank| rank < allowed), "{method} {route}");
        }
    }
}
