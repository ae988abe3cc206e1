//! The targets that stages may call. Both the host name and its resolved address are checked, because the
//! owner of a name can point it at a private address.
//!
//! A URL's host must match an entry of the operator's setting `allow.targets`. If that host is a name, each
//! address that it resolves to must also be public, or match an entry itself.

use std::fmt;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::LazyLock;

use disruptor_api::Problem;
use ipnet::IpNet;
use ureq::http::Uri;
use ureq::http::uri::Authority;

/// The targets that the operator has allowed.
#[derive(Clone, Debug, Default)]
pub(super) struct Targets {
    allowed: Vec<AllowedHost>,
}

/// An entry of `allow.targets`: a host and an optional port. Without a port, all ports are allowed.
#[derive(Clone, Debug, PartialEq, Eq)]
struct AllowedHost {
    host: Host,
    port: Option<u16>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
enum Host {
    Name(String),
    /// All names with this suffix. The suffix begins with a dot.
    Below(String),
    Network(IpNet),
}

impl Host {
    /// Parses a host name, which may begin with `*.`.
    fn read_name(text: &str) -> Option<Self> {
        // Normalize the name like the host in `Origin::new`, with which it is compared.
        let name = text.trim_end_matches('.').to_ascii_lowercase();
        let is_name_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"-._".contains(&byte);
        let is_valid = |domain: &str| !domain.is_empty() && domain.bytes().all(is_name_byte);
        match name.strip_prefix("*.") {
            Some(domain) if is_valid(domain) => Some(Self::Below(format!(".{domain}"))),
            None if is_valid(&name) => Some(Self::Name(name)),
            _ => None,
        }
    }
}

impl AllowedHost {
    /// Parses an entry of `allow.targets`: a network or a host, with or without a scheme.
    fn read(text: &str) -> Option<Self> {
        let text = text.trim();
        let (rest, scheme_port) = match text.split_once("://") {
            Some(("https", rest)) => (rest, Some(443)),
            Some(("http", rest)) => (rest, Some(80)),
            Some(_) => return None,
            None => (text, None),
        };
        let rest = rest.strip_suffix('/').unwrap_or(rest);
        let Some((address, bits)) = rest.split_once('/') else { return Self::read_host(rest, scheme_port) };
        let network = IpNet::new(address.parse().ok()?, bits.parse().ok()?).ok()?;
        Some(Self { host: Host::Network(network), port: None })
    }

    /// Parses an address, or a name that may begin with `*.`. Without a port, it gets `default_port`.
    fn read_host(text: &str, default_port: Option<u16>) -> Option<Self> {
        let single_address = |address: IpAddr| Host::Network(address.into());
        // Try addresses first, because the colons of an IPv6 address would be mistaken for the start of a
        // port.
        let without_brackets = text.strip_prefix('[').and_then(|rest| rest.strip_suffix(']')).unwrap_or(text);
        if let Ok(address) = without_brackets.parse::<IpAddr>() {
            return Some(Self { host: single_address(address), port: default_port });
        }
        if let Ok(address) = text.parse::<SocketAddr>() {
            return Some(Self { host: single_address(address.ip()), port: Some(address.port()) });
        }
        let (name, port) = match text.split_once(':') {
            Some((name, port)) => (name, Some(port.parse().ok()?)),
            None => (text, default_port),
        };
        Some(Self { host: Host::read_name(name)?, port })
    }

    fn allows_port(&self, port: u16) -> bool {
        self.port.is_none_or(|allowed| allowed == port)
    }

    fn allows_name(&self, name: &str) -> bool {
        match &self.host {
            Host::Name(allowed) => allowed == name,
            Host::Below(end) => name.ends_with(end),
            Host::Network(..) => false,
        }
    }

    fn allows_address(&self, address: IpAddr) -> bool {
        match &self.host {
            Host::Network(network) => network.contains(&address),
            // Allowing `localhost` also allows the loopback addresses, because that name always resolves to
            // them.
            Host::Name(name) => name == "localhost" && address.is_loopback(),
            Host::Below(_) => false,
        }
    }
}

/// The host and port of a URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Origin {
    pub(super) host: String,
    pub(super) port: u16,
}

impl Origin {
    /// Returns the host and port of an HTTP or HTTPS URL. Fails for any other URL, and for one with
    /// credentials.
    pub(super) fn of(uri: &Uri) -> Result<Self, String> {
        let default_port = match uri.scheme_str() {
            Some("https") => 443,
            Some("http") => 80,
            _ => return Err("the URL must begin with `http://` or `https://`".to_owned()),
        };
        let authority = uri.authority().ok_or("the URL has no host")?;
        if authority.as_str().contains('@') {
            return Err("the URL must not contain credentials; send the header `authorization`".to_owned());
        }
        Ok(Self::new(authority, default_port))
    }

    /// Takes the host and port from a URL's authority.
    pub(super) fn new(authority: &Authority, default_port: u16) -> Self {
        // Normalize the host for comparisons: `[::1]` becomes `::1`, and `Example.com.` becomes
        // `example.com`.
        let host = authority.host().trim_start_matches('[').trim_end_matches([']', '.']).to_ascii_lowercase();
        Self { host, port: authority.port_u16().unwrap_or(default_port) }
    }
}

impl fmt::Display for Origin {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Self { host, port } = self;
        if host.contains(':') { write!(f, "[{host}]:{port}") } else { write!(f, "{host}:{port}") }
    }
}

impl Targets {
    /// Parses the entries of `allow.targets`. Fails with one problem for each invalid entry.
    pub(super) fn new(texts: &[String]) -> Result<Self, Vec<Problem>> {
        let mut allowed = Vec::new();
        let mut problems = Vec::new();
        for (index, text) in texts.iter().enumerate() {
            match AllowedHost::read(text) {
                Some(target) => allowed.push(target),
                None => {
                    let help = "write a host as in `hooks.example.com`, `*.example.com:8443`, \
                                `127.0.0.1:9000` or `10.0.0.0/8`";
                    let problem = Problem::new(format!("`{}` is not a target", text.escape_debug()));
                    problems.push(problem.at(format!("/targets/{index}")).help(help));
                }
            }
        }
        if problems.is_empty() { Ok(Self { allowed }) } else { Err(problems) }
    }

    /// Returns an error if stages may not call this host at all. The host's addresses are checked separately
    /// for each connection.
    pub(super) fn check(&self, origin: &Origin) -> Result<(), String> {
        if self.allows(origin) { Ok(()) } else { Err(format!("this server may not call `{origin}`")) }
    }

    /// Returns those of the addresses in `found` that stages may connect to. `found` is what the host of
    /// `origin` resolves to. If no address is left, the error explains why.
    pub(super) fn allowed_addresses(
        &self,
        origin: &Origin,
        found: &[SocketAddr],
    ) -> Result<Vec<SocketAddr>, String> {
        let allowed: Vec<_> = found.iter().copied().filter(|it| self.allows_resolved(*it)).collect();
        match found.first() {
            None => Err(format!("`{}` has no address", origin.host)),
            Some(address) if allowed.is_empty() => Err(format!(
                "`{}` resolves to the private address {}, which isn't in `allow.targets`",
                origin.host,
                address.ip()
            )),
            Some(_) => Ok(allowed),
        }
    }

    /// Whether a target matches the host and port as the URL gives them. The host is either an IP address or
    /// a name. A name isn't resolved here.
    fn allows(&self, origin: &Origin) -> bool {
        match origin.host.parse() {
            Ok(address) => self.allows_address(SocketAddr::new(address, origin.port)),
            Err(_) => {
                self.allowed.iter().any(|it| it.allows_port(origin.port) && it.allows_name(&origin.host))
            }
        }
    }

    /// Whether stages may connect to `address`, which comes from resolving an allowed host name. A public
    /// address is always allowed. A private address needs a target of its own.
    fn allows_resolved(&self, address: SocketAddr) -> bool {
        is_public(address.ip()) || self.allows_address(address)
    }

    fn allows_address(&self, address: SocketAddr) -> bool {
        // Turn an IPv4-mapped address such as `::ffff:10.0.0.1` into `10.0.0.1`, so that IPv4 targets match
        // it.
        let plain = address.ip().to_canonical();
        self.allowed.iter().any(|target| target.allows_port(address.port()) && target.allows_address(plain))
    }
}

/// The networks that aren't on the public internet, from IANA's special-purpose registries. The first three
/// IPv6 networks are everything outside `2000::/3`.
static PRIVATE: LazyLock<Vec<IpNet>> = LazyLock::new(|| {
    let networks = "0.0.0.0/8 10.0.0.0/8 100.64.0.0/10 127.0.0.0/8 169.254.0.0/16 172.16.0.0/12 \
                    192.0.0.0/24 192.0.2.0/24 192.88.99.0/24 192.168.0.0/16 198.18.0.0/15 198.51.100.0/24 \
                    203.0.113.0/24 224.0.0.0/3 ::/3 4000::/2 8000::/1 2001::/23 2001:db8::/32 3fff::/20";
    networks.split(' ').map(|network| network.parse().expect("a network")).collect()
});

/// Whether an address is on the public internet.
fn is_public(address: IpAddr) -> bool {
    // An IPv6 address can stand for an IPv4 address, as `::ffff:10.0.0.1` and `64:ff9b::10.0.0.1` do. It is
    // then public only if that IPv4 address is.
    let address = address.to_canonical();
    let destination = embedded_ipv4(address).map_or(address, IpAddr::V4);
    !PRIVATE.iter().any(|network| network.contains(&destination))
}

/// Returns the IPv4 address to which a NAT64 or 6to4 address leads, or `None` for any other address.
fn embedded_ipv4(address: IpAddr) -> Option<Ipv4Addr> {
    let IpAddr::V6(address) = address else { return None };
    let (high, low) = match address.segments() {
        // NAT64 uses `64:ff9b::/96`.
        [0x64, 0xff9b, 0, 0, 0, 0, high, low] => (high, low),
        // 6to4 uses `2002::/16`.
        [0x2002, high, low, ..] => (high, low),
        _ => return None,
    };
    Some(Ipv4Addr::from_bits(u32::from(high) << 16 | u32::from(low)))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn targets(allowed: &[&str]) -> Targets {
        Targets::new(&allowed.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>()).expect("valid")
    }

    fn allows(targets: &Targets, url: &str) -> bool {
        targets.allows(&Origin::of(&url.parse().expect("valid")).expect(url))
    }

    #[test]
    fn only_allowed_hosts_and_ports_can_be_called() {
        let none = Targets::default();
        assert!(!allows(&none, "http://127.0.0.1:9000/") && !allows(&none, "https://example.com/"));
        let some = targets(&[
            "hooks.example.com",
            "*.example.org:8443",
            "127.0.0.1:9000",
            "10.0.0.0/8",
            "[::1]:9000",
            "http://[fd00::2]",
        ]);
        for url in [
            "https://hooks.example.com/a?b",
            "https://HOOKS.example.com.:1234/",
            "https://a.b.example.org:8443/",
            "http://127.0.0.1:9000",
            "http://10.1.2.3:5/",
            "http://[::1]:9000/",
            "http://[fd00::2]/",
        ] {
            assert!(allows(&some, url), "{url}");
        }
        for url in [
            "https://example.com/",
            "https://evil-hooks.example.com/",
            "https://hooks.example.com.evil.net/",
            "https://example.org:8443/",
            "https://a.example.org/",
            "http://127.0.0.1:9001/",
            "http://127.1:9000/",
            "http://2130706433:9000/",
            "http://11.0.0.1/",
        ] {
            assert!(!allows(&some, url), "{url}");
        }
    }

    #[test]
    fn a_target_may_end_with_a_dot() {
        let dotted = targets(&["hooks.example.com.", "*.example.org.:8443"]);
        for url in ["http://hooks.example.com", "http://hooks.example.com.", "https://a.example.org:8443/"] {
            assert!(allows(&dotted, url), "{url}");
        }
        for url in ["https://example.com/", "https://example.org:8443/", "https://a.example.org/"] {
            assert!(!allows(&dotted, url), "{url}");
        }
    }

    #[test]
    fn a_name_that_leads_to_a_private_address_needs_that_address() {
        let named = targets(&["hooks.example.com"]);
        let resolved =
            |targets: &Targets, address: &str| targets.allows_resolved(address.parse().expect(address));
        assert!(resolved(&named, "93.184.215.14:443") && resolved(&named, "[2606:2800:21f:cb07::1]:443"));
        for private in [
            "127.0.0.1:443",
            "10.0.0.1:443",
            "172.16.0.1:443",
            "192.168.1.1:443",
            "169.254.1.1:443",
            "100.64.0.1:443",
            "0.0.0.0:443",
            "255.255.255.255:443",
            "[::1]:443",
            "[::]:443",
            "[fd00::1]:443",
            "[fe80::1]:443",
            "[::ffff:127.0.0.1]:443",
            "[64:ff9b::7f00:1]:443",
            "[2002:7f00:1::]:443",
        ] {
            assert!(!resolved(&named, private), "{private}");
        }
        assert!(resolved(&targets(&["hooks.example.com", "10.0.0.0/8"]), "10.0.0.1:443"));
        assert!(resolved(&targets(&["127.0.0.1:443"]), "[::ffff:127.0.0.1]:443"));
        assert!(resolved(&targets(&["localhost"]), "127.0.0.1:443"));
        assert!(!resolved(&targets(&["localhost"]), "10.0.0.1:443"));
    }

    #[test]
    fn private_ranges_end_where_the_registries_say() {
        let private = "0.255.255.255 100.127.255.255 172.31.255.255 192.0.0.255 192.0.2.1 192.88.99.1 \
                       198.19.255.255 198.51.100.1 203.0.113.1 224.0.0.0 240.0.0.1 1fff::1 4000:: ff02::1 \
                       2001:1ff::1 2001:db8::1 3fff:fff::1 64:ff9b:1::808:808";
        let public = "1.0.0.0 100.63.255.255 100.128.0.0 172.32.0.0 192.0.1.0 198.20.0.0 223.255.255.255 \
                      2000:: 2001:200:: 2001:db9:: 3fff:1000:: 64:ff9b::808:808 2002:808:808::";
        for (addresses, expected) in [(private, false), (public, true)] {
            for address in addresses.split(' ') {
                assert_eq!(is_public(address.parse().expect(address)), expected, "{address}");
            }
        }
    }

    #[test]
    fn what_is_no_target_is_refused() {
        for wrong in ["", "ftp://a", "a b", "10.0.0.0/40", "a:b", "https://a/path", "*."] {
            assert!(Targets::new(&[wrong.to_owned()]).is_err(), "{wrong:?}");
        }
        assert!(Origin::of(&"https://user:password@example.com/".parse().expect("valid")).is_err());
    }
}
