//! What inputs may use, and mistakes in their definitions.

use std::net::SocketAddr;
use std::path::{Component, Path, PathBuf};

use disruptor_api::{FileInput, InputDefinition, Problem, TcpInput};

/// What inputs may use.
#[derive(Clone, Debug, Default)]
pub(crate) struct Sources {
    directories: Vec<PathBuf>,
    addresses: Vec<SocketAddr>,
    /// Whether the user runs the pipelines himself. He may read what the system lets him, and inputs end with
    /// their files.
    pub(crate) is_local: bool,
}

impl Sources {
    pub(crate) fn new(directories: &[PathBuf], addresses: &[String]) -> Result<Self, Vec<Problem>> {
        let (mut found, mut problems) = (Vec::new(), Vec::new());
        for (index, text) in addresses.iter().enumerate() {
            match text.parse() {
                Ok(address) => found.push(address),
                Err(_) => {
                    let problem =
                        Problem::new(format!("`{}` is not an address with a port", text.escape_debug()));
                    let help = "write it as in `0.0.0.0:9400` or `[::]:9400`";
                    problems.push(problem.at(format!("/listen/{index}")).help(help));
                }
            }
        }
        if !problems.is_empty() {
            return Err(problems);
        }
        Ok(Self { directories: directories.to_vec(), addresses: found, is_local: false })
    }

    /// Returns what inputs may use if the user runs the pipelines himself.
    pub(crate) fn local(self) -> Self {
        Self { is_local: true, ..self }
    }

    fn may_read(&self, path: &Path) -> bool {
        let is_plain = path.is_absolute() && !path.components().any(|part| part == Component::ParentDir);
        // Links could lead out of an allowed directory, so the real path of what exists counts.
        let existing = path.ancestors().skip(1).find_map(|part| part.canonicalize().ok());
        let is_below = |allowed: &PathBuf| {
            let real = allowed.canonicalize().unwrap_or_else(|_| allowed.clone());
            let is_real = existing.as_ref().is_some_and(|it| it.starts_with(&real) || real.starts_with(it));
            path.starts_with(allowed) && is_real
        };
        self.is_local || is_plain && self.directories.iter().any(is_below)
    }

    /// Whether inputs may read a file, to which links may have led.
    pub(super) fn may_read_real(&self, path: &Path) -> bool {
        let is_below = |allowed: &PathBuf| {
            path.starts_with(allowed) || allowed.canonicalize().is_ok_and(|allowed| path.starts_with(allowed))
        };
        self.is_local || self.directories.iter().any(is_below)
    }

    /// Returns the address of a `tcp` input, if it may listen there.
    pub(super) fn address(&self, input: &TcpInput) -> Result<SocketAddr, Problem> {
        let wrong = |reason: &str| {
            let text = format!("cannot listen on `{}`: {reason}", input.bind.escape_debug());
            Problem::new(text).at("/tcp/bind")
        };
        // Other names would need a look-up, whose answer can change.
        let bind = input.bind.replace("localhost:", "127.0.0.1:");
        let address: SocketAddr = bind
            .parse()
            .map_err(|_| wrong("it isn't an address with a port").help("write it as in `127.0.0.1:9400`"))?;
        if self.is_local || address.ip().is_loopback() || self.addresses.contains(&address) {
            return Ok(address);
        }
        let help = format!(
            "listen on 127.0.0.1, or let the operator add `{address}` to `allow.listen` in the server's \
             configuration"
        );
        Err(wrong("other machines can reach it").help(help))
    }
}

/// Returns whether this can be a pattern for file names.
fn check_path(input: &FileInput) -> Result<(), String> {
    let path = Path::new(&input.path);
    let name = path.file_name().and_then(|name| name.to_str()).ok_or("it names no file")?;
    glob::Pattern::new(name).map_err(|error| error.msg.to_owned())?;
    let has_pattern = |part: &Path| part.to_string_lossy().contains(['*', '?', '[']);
    if path.parent().is_some_and(has_pattern) {
        return Err("only the name can have `*` and `?`, not the directory".to_owned());
    }
    Ok(())
}

/// Finds mistakes. Their places are relative to the input.
pub(crate) fn check(input: &InputDefinition, name: &str, sources: &Sources) -> Vec<Problem> {
    let mut problems = Vec::new();
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || byte == b'-' || byte == b'_';
    if !(1..=100).contains(&name.len()) || !name.bytes().all(is_plain) {
        let text = format!("`{}` can't be an input's name", name.escape_debug());
        problems.push(Problem::new(text).at("").help("use 1 to 100 ASCII letters, digits, `-` and `_`"));
    }
    #[deny(clippy::wildcard_enum_match_arm)]
    match input {
        InputDefinition::Tcp(input) => {
            problems.extend(sources.address(input).err());
            if !(1..=10_000).contains(&input.connections) {
                let text = format!("an input can't have {} connections", input.connections);
                problems.push(Problem::new(text).at("/tcp/connections").help("choose 1 to 10000"));
            }
        }
        InputDefinition::File(input) => {
            if let Err(reason) = check_path(input) {
                let text = format!("cannot read `{}`: {reason}", input.path.escape_debug());
                let help = "write it as in `/var/log/orders.ndjson` or `/data/orders-*.csv`";
                problems.push(Problem::new(text).at("/file/path").help(help));
            } else if !sources.may_read(Path::new(&input.path)) {
                let text = format!("this server may not read `{}`", input.path.escape_debug());
                let help = "the operator can allow it: add the whole path of its directory to \
                                `allow.read` in the server's configuration";
                problems.push(Problem::new(text).at("/file/path").help(help));
            }
        }
        InputDefinition::Stdin(_) if !sources.is_local => {
            let problem = Problem::new("a server has no standard input").at("/stdin");
            problems.push(problem.help("use `disruptor run`, or publish with `disruptor event publish`"));
        }
        InputDefinition::Stdin(_) => {}
        _ => problems.push(Problem::new("this server doesn't have this kind of input").at("")),
    }
    problems
}
