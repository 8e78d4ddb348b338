//! Recognises the requests that a browser makes for a web page of another origin. A browser
//! presents its user's client certificate on behalf of any page, so every port must refuse such
//! requests.

/// The reason for refusing such a request.
pub const OTHER_ORIGIN: &str = "a web page of another origin may not use the browser's credentials";

/// Returns whether a page of another origin has caused a request to an HTTPS server. `authority` is
/// that of the request's URI, and `header` looks up a header. Following a link does not count,
/// because it changes nothing and shows the response only to the user.
pub fn is_other_origin<'r>(
    is_get: bool,
    authority: Option<&'r str>,
    header: impl Fn(&'static str) -> Option<&'r [u8]>,
) -> bool {
    let is = |name: &'static str, value: &str| header(name) == Some(value.as_bytes());
    match (header("sec-fetch-site"), header("origin")) {
        (Some(b"same-origin"), _) | (None | Some(b"none"), None) => false,
        (Some(_), None) => {
            !(is_get && is("sec-fetch-mode", "navigate") && is("sec-fetch-dest", "document"))
        }
        (Some(_), Some(_)) => true,
        // Older browsers and WebSocket handshakes have no fetch metadata.
        (None, Some(origin)) => {
            let own = authority.map(str::as_bytes).or_else(|| header("host"));
            !origin
                .strip_prefix(b"https://")
                .zip(own)
                .is_some_and(|(page, own)| page.eq_ignore_ascii_case(own))
        }
    }
}

/// The reason for refusing a request for which [`may_be_rebound`] holds.
pub const REBOUND: &str =
    "without TLS, a browser may read this only at an IP address or at localhost";

/// Returns whether a request without TLS may come from a page that has pointed its own host name at
/// this server (DNS rebinding). Such a GET names no origin. Only `Accept-Language` tells it from a
/// program's: browsers always send it, and a page cannot remove it.
pub fn may_be_rebound<'r>(header: impl Fn(&'static str) -> Option<&'r [u8]>) -> bool {
    header("accept-language").is_some() && header("host").is_some_and(is_rebindable)
}

/// Returns whether the host in a `Host` header is a name that a stranger could point at this
/// server.
pub fn is_rebindable(authority: &[u8]) -> bool {
    let authority = String::from_utf8_lossy(authority);
    let host = authority.split(':').next().unwrap_or_default();
    !(host.starts_with('[')
        || host.eq_ignore_ascii_case("localhost")
        || host.parse::<std::net::Ipv4Addr>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_browser_that_calls_a_name_may_be_rebound() {
        for (host, expected) in [
            ("[::1]:1", false),
            ("10.0.0.1:1", false),
            ("LOCALHOST", false),
            ("10.0.0.1.example:1", true),
        ] {
            assert_eq!(may_be_rebound(|_| Some(host.as_bytes())), expected, "{host}");
            assert!(!may_be_rebound(|name| (name == "host").then_some(host.as_bytes())), "{host}");
        }
    }

    #[test]
    fn only_programs_links_and_the_servers_own_pages_pass() {
        let link = "sec-fetch-site=cross-site sec-fetch-mode=navigate sec-fetch-dest=document";
        for (is_get, headers, expected) in [
            (false, "", false),
            (false, "host=kv:1 origin=https://KV:1", false),
            (false, "host=proxied origin=https://kv:1 sec-fetch-site=same-origin", false),
            (true, "sec-fetch-site=none", false),
            (true, link, false),
            (false, link, true),
            (true, "sec-fetch-site=cross-site sec-fetch-mode=navigate sec-fetch-dest=iframe", true),
            (true, "sec-fetch-site=same-site sec-fetch-mode=no-cors", true),
            (false, "host=kv:1 origin=https://kv:2", true),
            (false, "host=kv:1 origin=http://kv:1", true),
            (false, "host=kv:1 origin=null", true),
            (false, "origin=https://kv:1", true),
        ] {
            let header = |name: &'static str| {
                headers
                    .split(' ')
                    .find_map(|pair| pair.strip_prefix(name)?.strip_prefix('='))
                    .map(str::as_bytes)
            };
            assert_eq!(is_other_origin(is_get, None, header), expected, "{headers}");
        }
    }
}
