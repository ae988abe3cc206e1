"""Takes the types that have moved to another of our crates out of a release's rustdoc JSON.

cargo-semver-checks reads one crate at a time, so it reports a type that is re-exported from another as
missing. Such a type is left out only if the current crate exports its name from the same module, and if the
compile test of the released API names it.

Usage: python3 ci/moved.py RELEASED.json CURRENT.json
"""

import json
import re
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

Json = dict[str, Any]

COMPILE_TEST = Path(__file__).parent.parent / "disruptor-client/tests/server/released.rs"


def exports(crate: Json, module: Json, path: str = "") -> Iterator[tuple[str, Json, Json]]:
    """Yield the path, the module and the item of each `pub use` in a module and in the public ones below."""
    for number in module["inner"]["module"]["items"]:
        item = crate["index"][str(number)]
        if item["visibility"] == "public" and "module" in item["inner"]:
            yield from exports(crate, item, f"{path}{item['name']}::")
        elif item["visibility"] == "public" and "use" in item["inner"]:
            yield path + item["inner"]["use"]["name"], module, item


def is_from_api(crate: Json, item: Json) -> bool:
    """Tell whether a `pub use` names something of disruptor-api."""
    target = crate["paths"].get(str(item["inner"]["use"]["id"]))
    return target is not None and target["crate_id"] != 0 and target["path"][0] == "disruptor_api"


def main(released_file: Path, current_file: Path) -> None:
    """Rewrite the released file."""
    released, current = (json.loads(file.read_text()) for file in (released_file, current_file))
    now = exports(current, current["index"][str(current["root"])])
    moved = {path for path, _, item in now if is_from_api(current, item)}
    tested = set(re.findall(r"\w+", COMPILE_TEST.read_text()))
    for path, module, item in list(exports(released, released["index"][str(released["root"])])):
        if path in moved and not is_from_api(released, item):
            if item["inner"]["use"]["name"] not in tested:
                sys.exit(f"semver: {path} has moved; use its fields, variants and traits in {COMPILE_TEST}")
            module["inner"]["module"]["items"].remove(item["id"])
            del released["index"][str(item["id"])]
            print(f"semver: {path} has moved, and is left to the compile test")
    released_file.write_text(json.dumps(released))


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]))
