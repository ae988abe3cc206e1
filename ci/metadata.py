"""Checks what the registry shows of each published crate: `cargo metadata … | python3 ci/metadata.py`."""

import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

REQUIRED_FIELDS = ("description", "license", "keywords", "categories", "rust_version", "readme")
# The registry rejects a crate with more keywords or categories, and `cargo publish --dry-run` doesn't say so.
MAX_LABELS = 5
KEYWORD = re.compile(r"[A-Za-z0-9][\w+-]{0,19}", re.ASCII)


def problems(package: dict[str, Any]) -> Iterator[str]:
    """Describe what is missing or wrong in a package's manifest."""
    yield from (f"set `{field}`" for field in REQUIRED_FIELDS if not package[field])
    for field in ("keywords", "categories"):
        if len(package[field]) > MAX_LABELS:
            yield f"keep at most {MAX_LABELS} {field}"
    for keyword in package["keywords"]:
        if not KEYWORD.fullmatch(keyword):
            yield f"the keyword `{keyword}` must have at most 20 letters, digits and hyphens"
    readme = Path(package["manifest_path"]).parent / (package["readme"] or "README.md")
    if not readme.is_file() or not readme.read_text().startswith(f"# {package['name']}\n"):
        yield f"give it a README.md of its own, which begins with `# {package['name']}`"


def main() -> None:
    """Exit with the problems of all published packages."""
    published = [package for package in json.load(sys.stdin)["packages"] if package["publish"] is None]
    found = [
        f"{package['manifest_path']}: {problem}" for package in published for problem in problems(package)
    ]
    if found:
        sys.exit("\n".join(found))


if __name__ == "__main__":
    main()
