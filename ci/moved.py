"""Takes the changes that cargo-semver-checks mistakes for breaks out of two rustdoc JSON files.

- It reads one crate at a time, so it reports a type that is re-exported from another as missing. Such a type
  is left out only if the current crate exports its name from the same module, and if the compile test of the
  released API names it.
- It reports a struct that has become a type alias as missing. Such a struct is left out only if the alias
  has the same parameters, and if its target has all of the struct's methods and traits.
- It reports that a new variant has changed the discriminants of later variants, even if the enum has fields
  and can't be cast to a number. New variants of such an enum are moved to its end.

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


def own_items(crate: Json, kind: str) -> dict[str, Json]:
    """Return the crate's own items of one kind, by the path of their definition."""
    paths = crate["paths"].items()
    own = ((number, it) for number, it in paths if it["kind"] == kind and number in crate["index"])
    return {"::".join(it["path"][1:]): crate["index"][number] for number, it in own}


def members(crate: Json, struct: Json) -> set[str]:
    """Return the names of a struct's public methods, and of the traits that it implements."""
    found: set[str] = set()
    for number in struct["inner"]["struct"]["impls"]:
        block = crate["index"][str(number)]["inner"]["impl"]
        if not block["trait"]:
            items = (crate["index"][str(item)] for item in block["items"])
            found |= {item["name"] for item in items if item["visibility"] == "public"}
        elif not block["blanket_impl"] and not block["is_negative"]:
            found.add(block["trait"]["path"].rpartition("::")[2])
    return found


def is_now_alias(released: Json, item: Json, current: Json, alias: Json | None) -> bool:
    """Tell whether a `pub use` names a struct for which this alias can stand in."""
    struct = released["index"].get(str(item["inner"]["use"]["id"]))
    if alias is None or struct is None or "struct" not in struct["inner"]:
        return False
    before, now = struct["inner"]["struct"], alias["inner"]["type_alias"]
    target = current["index"][str(now["type"]["resolved_path"]["id"])]
    if lost := members(released, struct) - members(current, target):
        sys.exit(f"semver: {struct['name']} has lost {', '.join(sorted(lost))}")
    return len(before["generics"]["params"]) == len(now["generics"]["params"])


def move_new_variants(released: Json, current: Json) -> None:
    """Put the new variants of each enum that can't be cast after the released ones."""
    before = own_items(released, "enum")
    for path, enum in own_items(current, "enum").items():
        # An enum that has moved to another private module still has its name.
        namesakes = [it for it in before.values() if it["name"] == enum["name"]]
        same = before.get(path) or (namesakes[0] if len(namesakes) == 1 else None)
        if same is None or any("repr" in attribute for attribute in enum["attrs"]):
            continue
        old = [released["index"][str(number)] for number in same["inner"]["enum"]["variants"]]
        if any(variant["inner"]["variant"]["kind"] != "plain" for variant in old):
            names, variants = {variant["name"] for variant in old}, enum["inner"]["enum"]["variants"]
            is_new = {number: current["index"][str(number)]["name"] not in names for number in variants}
            variants.sort(key=is_new.get)


def main(released_file: Path, current_file: Path) -> None:
    """Rewrite both files."""
    released, current = (json.loads(file.read_text()) for file in (released_file, current_file))
    now = exports(current, current["index"][str(current["root"])])
    moved = {path for path, _, item in now if is_from_api(current, item)}
    tested = set(re.findall(r"\w+", COMPILE_TEST.read_text()))
    aliases = own_items(current, "type_alias")
    for path, module, item in list(exports(released, released["index"][str(released["root"])])):
        if path in moved and not is_from_api(released, item):
            if item["inner"]["use"]["name"] not in tested:
                sys.exit(f"semver: {path} has moved; use its fields, variants and traits in {COMPILE_TEST}")
            print(f"semver: {path} has moved, and is left to the compile test")
        elif is_now_alias(released, item, current, aliases.get(path)):
            print(f"semver: {path} is now an alias, with all methods and traits")
        else:
            continue
        module["inner"]["module"]["items"].remove(item["id"])
        del released["index"][str(item["id"])]
    move_new_variants(released, current)
    released_file.write_text(json.dumps(released))
    current_file.write_text(json.dumps(current))


if __name__ == "__main__":
    main(Path(sys.argv[1]), Path(sys.argv[2]))
