//! What the operator allows stages to use.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};
use std::sync::{Arc, Mutex};

use disruptor_api::Problem;
use rustls::pki_types::CertificateDer;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::targets::Targets;
use crate::outgoing::read_certificates;
use crate::util::lock;

/// What the operator allows stages and inputs to use.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize, JsonSchema)]
#[serde(deny_unknown_fields, default)]
pub struct Allowed {
    /// The targets that `http` and `nats` stages may call: `hooks.example.com`, `*.example.com:8443`,
    /// `127.0.0.1:9000` or `10.0.0.0/8`. If the list is empty, they may call none. If a name resolves to a
    /// private address, that address must be listed too.
    pub targets: Vec<String>,
    /// The directories in which `file` stages may write, besides that of the pipeline.
    pub directories: Vec<PathBuf>,
    /// PEM files with CA certificates, such as your company's, that `http` and `nats` stages trust in
    /// addition to Mozilla's list.
    pub ca_files: Vec<PathBuf>,
    /// The programs that `exec` stages may run, by name, each with its arguments:
    /// `score: [/usr/local/bin/score, --fast]`.
    pub programs: BTreeMap<String, Vec<String>>,
    /// The directories from which `file` inputs may read.
    pub read: Vec<PathBuf>,
    /// The addresses on which `tcp` inputs may listen, besides loopback addresses: `0.0.0.0:9400`. Anyone who
    /// can reach such an address can publish.
    pub listen: Vec<String>,
}

/// The validated part of [`Allowed`] that concerns stages.
#[derive(Debug, Default)]
pub(crate) struct Permissions {
    pub(super) targets: Targets,
    directories: Vec<PathBuf>,
    /// Additional CA certificates.
    pub(super) authorities: Vec<CertificateDer<'static>>,
    /// The programs that `exec` stages may run, each with its arguments.
    pub(super) programs: BTreeMap<String, Vec<String>>,
}

impl Permissions {
    /// Returns the permissions, and a problem for each invalid entry.
    ///
    /// The permissions are returned despite problems, so that the caller can still check the stages. With
    /// empty permissions, correct stages would get errors too.
    pub(crate) fn new(allowed: &Allowed) -> (Self, Vec<Problem>) {
        let mut problems = Vec::new();
        let targets =
            Targets::new(&allowed.targets).map_err(|wrong| problems.extend(wrong)).unwrap_or_default();
        report_relative_paths("directories", &allowed.directories, &mut problems);
        // `read` concerns inputs, so it is only checked here, and isn't part of the permissions.
        report_relative_paths("read", &allowed.read, &mut problems);
        for (name, command) in &allowed.programs {
            if let Err(reason) = check_program(command) {
                let help =
                    "write the path of a program and its arguments, as in `[/usr/local/bin/score, --fast]`";
                let text = format!("the program `{}` can't run: {reason}", name.escape_debug());
                problems.push(Problem::new(text).at(format!("/programs/{name}")).help(help));
            }
        }
        let mut authorities = Vec::new();
        for (index, path) in allowed.ca_files.iter().enumerate() {
            match read_certificates(path) {
                Ok(certificates) => authorities.extend(certificates),
                Err(reason) => {
                    let text = format!("cannot read certificates from {}: {reason}", path.display());
                    problems.push(Problem::new(text).at(format!("/ca_files/{index}")));
                }
            }
        }
        let directories = allowed.directories.clone();
        let programs = allowed.programs.clone();
        (Self { targets, directories, authorities, programs }, problems)
    }

    /// Whether stages may write in this directory.
    pub(super) fn allows_directory(&self, path: &Path) -> bool {
        is_below_any(path, path.ancestors(), &self.directories)
    }
}

/// The permissions that apply now. A reload replaces them for all clones.
#[derive(Clone, Debug, Default)]
pub(crate) struct LivePermissions(Arc<Mutex<Arc<Permissions>>>);

impl LivePermissions {
    pub(crate) fn get(&self) -> Arc<Permissions> {
        Arc::clone(&lock(&self.0))
    }

    pub(crate) fn set(&self, permissions: Arc<Permissions>) {
        *lock(&self.0) = permissions;
    }
}

/// Adds a problem for each directory that isn't an absolute path. `key` names the list in the configuration.
fn report_relative_paths(key: &str, directories: &[PathBuf], problems: &mut Vec<Problem>) {
    for (index, directory) in directories.iter().enumerate() {
        if !directory.is_absolute() {
            let text = format!("`{}` is not an absolute path", directory.display());
            let help = "use an absolute path, beginning with `/`";
            problems.push(Problem::new(text).at(format!("/{key}/{index}")).help(help));
        }
    }
}

/// Whether `path` is absolute, has no `..`, and lies in one of the allowed `directories`.
///
/// The symlinks in `ancestors` are resolved too. Pass:
/// - For a directory: `path.ancestors()`, which begins with `path` itself.
/// - For a file: only its parent directories. The file itself may be a symlink, so also check its target with
///   `may_read_real`.
pub(crate) fn is_below_any<'a>(
    path: &Path,
    mut ancestors: impl Iterator<Item = &'a Path>,
    directories: &[PathBuf],
) -> bool {
    let is_plain = path.is_absolute() && !path.components().any(|part| part == Component::ParentDir);
    // A symlink could lead out of an allowed directory. `path` may not exist yet, so resolve the nearest
    // ancestor that does.
    let Some(real_ancestor) = ancestors.find_map(|part| part.canonicalize().ok()) else { return false };
    is_plain && directories.iter().any(|allowed| is_below(path, &real_ancestor, allowed))
}

/// Whether `path` is `allowed` or lies in it, even after symlinks are resolved.
///
/// `real_ancestor` is the nearest existing directory at or above `path`, with symlinks resolved.
fn is_below(path: &Path, real_ancestor: &Path, allowed: &Path) -> bool {
    if !path.starts_with(allowed) {
        return false;
    }
    match allowed.canonicalize() {
        // Exactly this path is allowed. If it is a file, `real_ancestor` is its parent, and so lies above
        // `real_allowed`. If it is a directory, the two are equal.
        Ok(real_allowed) if path == allowed => real_allowed.starts_with(real_ancestor),
        // The usual case: no symlink may lead out of the allowed directory.
        Ok(real_allowed) => real_ancestor.starts_with(real_allowed),
        // `allowed` doesn't exist yet. Its nearest existing ancestor must then be that of `path` too.
        Err(_) => {
            let real_ancestor_of_allowed = allowed.ancestors().find_map(|part| part.canonicalize().ok());
            real_ancestor_of_allowed.as_deref() == Some(real_ancestor)
        }
    }
}

/// Fails with the reason unless a command's program is an executable file. Like the OS, it searches `PATH` if
/// the program's name has no `/`.
fn check_program(command: &[String]) -> Result<(), String> {
    let program = command.first().ok_or("it has no command")?;
    let any_execute_bit: u32 = 0o111;
    let is_executable = |path: &Path| {
        path.metadata().is_ok_and(|file| file.is_file() && file.permissions().mode() & any_execute_bit != 0)
    };
    let is_there = if program.contains('/') {
        is_executable(Path::new(program))
    } else {
        let path = std::env::var_os("PATH").unwrap_or_default();
        std::env::split_paths(&path).any(|directory| is_executable(&directory.join(program)))
    };
    if is_there { Ok(()) } else { Err(format!("`{}` is not an executable file", program.escape_debug())) }
}

#[cfg(test)]
mod tests {
    use std::fs;
    use std::os::unix::fs::symlink;

    use super::*;

    #[test]
    fn an_allowed_directory_below_a_link_need_not_exist_yet() {
        let scratch = tempfile::tempdir().expect("a directory");
        fs::create_dir(scratch.path().join("private")).expect("created");
        symlink(scratch.path().join("private"), scratch.path().join("state")).expect("linked");
        let allowed = scratch.path().join("state/out");
        let permissions = Permissions { directories: vec![allowed.clone()], ..Permissions::default() };
        assert!(permissions.allows_directory(&allowed.join("new")));
        assert!(!permissions.allows_directory(&scratch.path().join("state/other")));
    }

    #[test]
    fn link_to_a_parent_leads_out_of_the_allowed_directory() {
        let scratch = tempfile::tempdir().expect("a directory");
        let parent = scratch.path().canonicalize().expect("there");
        let allowed = parent.join("out");
        let permissions = Permissions { directories: vec![allowed.clone()], ..Permissions::default() };
        assert!(permissions.allows_directory(&allowed.join("new")), "it needn't exist yet");

        fs::create_dir(&allowed).expect("created");
        symlink(&parent, allowed.join("up")).expect("linked");
        assert!(permissions.allows_directory(&allowed));
        assert!(permissions.allows_directory(&allowed.join("new")));
        assert!(!permissions.allows_directory(&allowed.join("up")));
        assert!(!permissions.allows_directory(&allowed.join("up/new")));
    }
}
