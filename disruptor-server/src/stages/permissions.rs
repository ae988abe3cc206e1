//! What the operator allows stages to use.

use std::collections::BTreeMap;
use std::os::unix::fs::PermissionsExt;
use std::path::{Component, Path, PathBuf};

use disruptor_api::Problem;
use rustls::pki_types::CertificateDer;
use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::targets::Targets;
use crate::outgoing::read_certificates;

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
    #[serde(alias = "ca_files")]
    pub authorities: Vec<PathBuf>,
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
    /// Returns the permissions, and the problems of any invalid entries. The permissions are returned even if
    /// there are problems, so that the caller can still check the stages against them. If the caller had to
    /// use empty permissions, one invalid entry would also cause errors in stages that are correct.
    pub(crate) fn new(allowed: &Allowed) -> (Self, Vec<Problem>) {
        let mut problems = Vec::new();
        let targets = match Targets::new(&allowed.targets) {
            Ok(targets) => targets,
            Err(wrong) => {
                problems.extend(wrong);
                Targets::default()
            }
        };
        report_relative_paths("directories", &allowed.directories, &mut problems);
        // `read` concerns inputs, so it is only checked here, and isn't part of the permissions.
        report_relative_paths("read", &allowed.read, &mut problems);
        report_unusable_programs(&allowed.programs, &mut problems);
        let authorities = read_authorities(&allowed.authorities, &mut problems);
        let directories = allowed.directories.clone();
        let programs = allowed.programs.clone();
        (Self { targets, directories, authorities, programs }, problems)
    }

    /// Whether stages may write in this directory.
    pub(super) fn allows_directory(&self, path: &Path) -> bool {
        is_below_any(path, path.ancestors(), &self.directories)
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

/// Adds a problem for each program that can't run.
fn report_unusable_programs(programs: &BTreeMap<String, Vec<String>>, problems: &mut Vec<Problem>) {
    for (name, command) in programs {
        if let Err(reason) = check_program(command) {
            let help =
                "write the path of a program and its arguments, as in `[/usr/local/bin/score, --fast]`";
            let text = format!("the program `{}` can't run: {reason}", name.escape_debug());
            problems.push(Problem::new(text).at(format!("/programs/{name}")).help(help));
        }
    }
}

/// Returns the CA certificates in these files, and adds a problem for each file that can't be read.
fn read_authorities(paths: &[PathBuf], problems: &mut Vec<Problem>) -> Vec<CertificateDer<'static>> {
    let mut authorities = Vec::new();
    for (index, path) in paths.iter().enumerate() {
        match read_certificates(path) {
            Ok(certificates) => authorities.extend(certificates),
            Err(reason) => {
                let text = format!("cannot read certificates from {}: {reason}", path.display());
                // In the configuration, the list `paths` has the key `ca_files`.
                problems.push(Problem::new(text).at(format!("/ca_files/{index}")));
            }
        }
    }
    authorities
}

/// Whether `path` is absolute, has no `..`, and lies in one of the allowed `directories`.
///
/// A symlink could lead out of an allowed directory, so symlinks must be resolved. But `path` may not exist
/// yet. So this resolves the nearest ancestor that does exist, and checks that ancestor too.
///
/// The caller chooses where `ancestors` begins:
/// - For a directory that a stage writes to, it begins with `path` itself.
/// - For a file that an input reads, it begins with the file's directory. The file itself isn't resolved, so
///   if it is a symlink, the input must check the link's target with `may_read_real`.
pub(crate) fn is_below_any<'a>(
    path: &Path,
    mut ancestors: impl Iterator<Item = &'a Path>,
    directories: &[PathBuf],
) -> bool {
    let is_plain = path.is_absolute() && !path.components().any(|part| part == Component::ParentDir);
    let Some(real_ancestor) = ancestors.find_map(|part| part.canonicalize().ok()) else { return false };
    is_plain && directories.iter().any(|allowed| is_below(path, &real_ancestor, allowed))
}

/// Whether `path` is the directory `allowed` or lies in it, even after symlinks are resolved.
///
/// `path` may not exist yet, so the caller passes `real_ancestor`: the nearest existing directory on the way
/// from `path` up to the root, with symlinks resolved. For an existing directory, that is `path` itself.
fn is_below(path: &Path, real_ancestor: &Path, allowed: &Path) -> bool {
    if !path.starts_with(allowed) {
        return false;
    }
    match allowed.canonicalize() {
        // The operator has allowed exactly this path. `real_ancestor` is then `allowed` itself or, for a
        // file, its parent. So the comparison is the reverse of the usual one below.
        Ok(real_allowed) if path == allowed => real_allowed.starts_with(real_ancestor),
        // The usual case: no symlink may lead out of the allowed directory.
        Ok(real_allowed) => real_ancestor.starts_with(real_allowed),
        // The allowed directory doesn't exist yet, so it has the same existing ancestor as `path`.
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
