//! How rotation and editors change a file's name.

pub(super) fn has_pattern(name: &str) -> bool {
    name.contains(['*', '?', '['])
}

/// Returns the names from which rotation could have made `name`, the likeliest first.
pub(super) fn originals(name: &str) -> Vec<String> {
    let plain = without_compression(name);
    // logrotate's `addextension` makes `app.log.1.old`.
    let stem = plain.rsplit_once('.').map_or(plain, |(stem, _)| stem);
    let mut all: Vec<_> = [plain, stem].into_iter().filter_map(before_number).map(str::to_owned).collect();
    // Its `extension` makes `app.1.log` or `app-2026-12-20.log`.
    for (start, _) in plain.match_indices(['-', '.', '_']) {
        let (before, rest) = plain.split_at(start);
        for end in rest.match_indices('.').map(|(at, _)| at).chain([rest.len()]) {
            if is_stamp(&rest[..end]) {
                all.push([before, &rest[end..]].concat());
            }
        }
    }
    all.extend((plain != name).then(|| plain.to_owned()));
    all
}

/// Whether `piece` is a separator followed by a number or a date, such as `.1` or `-2026-12-20T10`.
fn is_stamp(piece: &str) -> bool {
    matches!(piece.as_bytes(), [_separator, b'0'..=b'9', ..])
        && piece.bytes().all(|byte| byte.is_ascii_digit() || b"-._:T".contains(&byte))
}

pub(super) fn without_compression(name: &str) -> &str {
    name.strip_suffix(".gz").or(name.strip_suffix(".zst")).unwrap_or(name)
}

/// Returns `app.log` for `app.log.2.gz` and `app.log-20261220`.
pub(super) fn without_rotation_suffix(name: &str) -> &str {
    let name = without_compression(name);
    before_number(name).unwrap_or(name)
}

/// If `name` ends in a number or a date, such as `.2` or `-2026-12-20`, returns the part before that.
fn before_number(name: &str) -> Option<&str> {
    let stem = name.trim_end_matches(|char: char| char.is_ascii_digit() || char == '-');
    match &name[stem.len()..] {
        "" => None,
        number => stem.strip_suffix('.').or(number.starts_with('-').then_some(stem)),
    }
}

/// If `name` is that of an editor's backup, returns the name of the edited file.
pub(super) fn before_backup(name: &str) -> Option<&str> {
    name.strip_suffix('~').or(name.strip_suffix(".bak"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rotated_names_are_recognized() {
        let is_rotated = |name| originals(name).iter().any(|it| it == "app.log");
        for name in ["app.log.1", "app.log.gz", "app.log.2.gz", "app.log-20261220", "app.log-2026-12-20.zst"]
        {
            assert!(is_rotated(name) && without_rotation_suffix(name) == "app.log", "{name}");
        }
        for name in ["app.1.log", "app.log.1.old.gz", "app-2026-12-20T10.log.gz", "app.log_2026.12.20"] {
            assert!(is_rotated(name), "{name}");
        }
        for name in ["app.log", "app2.log", "app-eu.log", "app.log.tmp", "other.log.1", "ü-1.ü"] {
            assert!(!is_rotated(name), "{name}");
        }
    }
}
