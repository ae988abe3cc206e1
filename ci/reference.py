"""Copy the manual, and generate its references from the schemas, the program's help and openapi.json."""

import argparse
import json
import re
import shutil
import subprocess
import textwrap
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parent.parent
PAGE_COLUMNS = 120
GLOBAL_OPTIONS = "Options for all commands"
# Types that are strings in JSON, but have a syntax of their own.
VALUE_TYPES = {"TimeSpan": "duration", "ByteSize": "size", "CoreList": "cores", "Secret": "secret"}
# Doc comments state defaults in this form. Tables move the sentence to their own column.
DEFAULT_SENTENCE = re.compile(r" ?The default is (.+?)\.(?= |$)")

Json = dict[str, Any]


def inline(text: str) -> str:
    """Turn a doc comment or help text into one line of Markdown."""
    text = re.sub(r"\[(`[^`]+`)\](\([^)]*\))?", r"\1", " ".join(text.split()))  # rustdoc's links
    chunks = re.split(r"(`[^`]*`)", text)
    for index in range(0, len(chunks), 2):
        escaped = re.sub(r"([<*])", r"\\\1", chunks[index])
        chunks[index] = re.sub(r"\w+://[^\s\]]*[\w/]", r"`\g<0>`", escaped)
    return "".join(chunks)


def paragraph(text: str) -> str:
    """Wrap a line of Markdown."""
    return textwrap.fill(text, PAGE_COLUMNS, break_long_words=False, break_on_hyphens=False)


def table(header: Sequence[str], rows: Iterable[Sequence[str]]) -> str:
    """Return a table without its empty columns, or nothing if there are no rows."""
    body = list(rows)
    used = [index for index in range(len(header)) if any(row[index] for row in body)]
    lines = [
        "| " + " | ".join(row[index].replace("|", "\\|") for index in used) + " |" for row in (header, *body)
    ]
    return "\n".join([lines[0], "|---" * len(used) + "|", *lines[1:]]) if body else ""


def page(title: str, blocks: Iterable[str]) -> str:
    """Join blocks into a page."""
    return "\n\n".join(block for block in (f"# {title}", *blocks) if block) + "\n"


def load(path: str) -> Json:
    """Read a JSON file of the repository."""
    document: Json = json.loads((ROOT / path).read_text(encoding="utf-8"))
    return document


def alternatives(schema: Json) -> list[Json]:
    """Return the alternatives of a union, other than null."""
    parts: list[Json] = schema.get("oneOf", []) + schema.get("anyOf", [])
    return [part for part in parts if part.get("type") != "null"]


def describe(field: Json) -> tuple[str, str]:
    """Return a field's default, and its description without the sentence that states the default."""
    # In OpenAPI, an optional `$ref` has its description inside the union with null.
    described = (part["description"] for part in (field, *alternatives(field)) if "description" in part)
    text = inline(next(described, ""))
    stated, value = DEFAULT_SENTENCE.search(text), field.get("default")
    if isinstance(value, str | int | float):
        default = f"`{value if isinstance(value, str) else json.dumps(value)}`"
    else:
        default = re.sub(r"^([\d.]+( \w+)?|true|false)$", r"`\1`", stated[1]) if stated else ""
    return default, DEFAULT_SENTENCE.sub("", text)


class Types:
    """Describes the types of a JSON Schema, and collects the objects that need a section."""

    def __init__(self, definitions: Json) -> None:
        """Take the named types, to which `$ref` refers."""
        self.definitions = definitions
        self.linked: list[str] = []

    def name(self, schema: Json) -> str:
        """Return a type as a table shows it."""
        if "$ref" in schema:
            return self.reference(schema["$ref"].rpartition("/")[2])
        if "const" in schema or "enum" in schema:
            return ", ".join(f"`{value}`" for value in schema.get("enum") or [schema["const"]])
        if parts := alternatives(schema):
            return ", ".join(map(self.name, parts))
        kinds = schema.get("type", "any")
        kinds = [kind for kind in ([kinds] if isinstance(kinds, str) else kinds) if kind != "null"]
        items, values = schema.get("items"), schema.get("additionalProperties")
        if kinds == ["array"] and isinstance(items, dict):
            return f"list of {self.name(items)}"
        if isinstance(values, dict):
            return f"map of {self.name(values)}"
        return " or ".join(kinds)

    def reference(self, name: str) -> str:
        """Return a link to a named object, or spell out any other named type."""
        schema = self.definitions[name]
        if not self.fields(schema):
            return VALUE_TYPES.get(name) or self.name(schema)
        if name not in self.linked:
            self.linked.append(name)
        return self.link(name)

    def link(self, name: str) -> str:
        """Return a link to an object's section."""
        return f"[{name}](#{name.lower()})"

    @staticmethod
    def fields(schema: Json) -> Json:
        """Return the fields of an object, or the keys that select a variant of a union."""
        variants = {
            key: {"description": part.get("description", ""), **field}
            for part in alternatives(schema)
            for key, field in part.get("properties", {}).items()
        }
        return {**variants, **schema.get("properties", {})}

    def table(self, schema: Json) -> str:
        """Return the table of an object's fields."""
        rows = []
        for key, field in self.fields(schema).items():
            default, meaning = describe(field)
            required = " (required)" if key in schema.get("required", []) else ""
            rows.append((f"`{key}`{required}", self.name(field), default, meaning))
        return table(("key", "type", "default", "meaning"), rows)

    def sections(self) -> Iterator[str]:
        """Yield a section for each linked object, including those that these sections link to."""
        for name in self.linked:  # grows during the loop
            yield from self.section(name, name)

    def section(self, name: str, heading: str, note: str = "") -> Iterator[str]:
        """Yield the heading, description and table of an object."""
        schema = self.definitions[name]
        choice = " It has exactly one of these keys." if alternatives(schema) else ""
        yield f"### {heading}"
        yield paragraph(inline(schema.get("description", "").partition("\n\n")[0]) + choice + note)
        yield self.table(schema)


class ConfigTypes(Types):
    """Names each object by its path in a configuration file, such as `server.tls`."""

    def __init__(self, schema: Json) -> None:
        """Take the schema of the whole file."""
        super().__init__(schema["$defs"])
        self.paths: dict[str, list[str]] = {}
        self.find_paths(schema, ())

    def find_paths(self, schema: Json, path: tuple[str, ...]) -> None:
        """Record the paths of all objects within a schema, depth first."""
        name = schema.get("$ref", "").rpartition("/")[2]
        if name and self.fields(self.definitions[name]):
            self.paths.setdefault(name, []).append(".".join(path))
            # A definition can be a file of its own, so its paths don't start with `pipelines`.
            self.find_paths(self.definitions[name], () if name == "Definition" else path)
        for key, field in self.fields(schema).items():
            for part in (field, *alternatives(field), field.get("items")):
                if isinstance(part, dict):
                    self.find_paths(part, (*path, key))
            if isinstance(values := field.get("additionalProperties"), dict):
                self.find_paths(values, (*path, key, "NAME"))

    def link(self, name: str) -> str:
        """Return a link to the section of an object's first path."""
        return f"[table](#{self.paths[name][0].replace('.', '').lower()})"

    def sections(self) -> Iterator[str]:
        """Yield a section for each object."""
        for name, paths in self.paths.items():
            first, *others = (f"`{path}`" for path in paths)
            note = f" The same keys apply to {' and '.join(others)}." if others else ""
            yield from self.section(name, first, note)


def config_blocks() -> Iterator[str]:
    """Yield the keys of both configuration files."""
    yield "[Configuration](../operating/configuration.md) explains the file formats, durations and sizes."
    for title, name in (("The server", "server"), ("Engines", "engine")):
        schema = load(f"disruptor-{name}/schemas/{name}.schema.json")
        types = ConfigTypes(schema)
        yield from (f"## {title}", types.table(schema))
        yield from types.sections()


def help_entries(section: str) -> Iterator[tuple[str, str]]:
    """Yield the name and description of each command, argument or option in a section of the help."""
    for entry in re.split(r"\n(?= {2}\S| {6}--)", "\n" + section)[1:]:
        name, *description = re.split(r"\s{2,}", entry.strip(), maxsplit=1)
        text = re.sub(r"\n +- ([\w-]+)(:?)", r" `\1`\2", "".join(description))  # possible values
        text = re.sub(r"(?<=[^.:\s])\s+(?=`[\w-]+`:)", "; ", text)
        text = re.sub(r"(?<=[^.\s])\s+(?=Possible values:)", ". ", text)
        yield name, inline(re.sub(r"\[env: (\w+)=?\]", r"[env: `\1`]", text))


def command_blocks(program: Path, command: Sequence[str]) -> Iterator[str]:
    """Yield the help of a command and of its subcommands."""
    # An empty environment, because the help shows the values of variables.
    text = subprocess.check_output([program, *command, "--help"], env={}, encoding="utf-8")
    about, _, rest = text.partition("\nUsage: ")
    usage, *sections = re.split(r"\n\n(?=\S)", rest.strip())
    yield f"{'#' * max(2, len(command) + 1)} {' '.join(['disruptor', *command])}"
    yield from (paragraph(inline(chunk)) for chunk in about.split("\n\n"))
    yield f"`{' '.join(usage.split())}`"
    options, subcommands, notes = [], [], []
    for section in sections:
        heading, _, body = section.partition(":\n")
        if heading == "Commands":
            subcommands = [entry for entry in help_entries(body) if entry[0] != "help"]
        elif heading.startswith("Example"):
            notes.append(f"```text\n{textwrap.dedent(body)}\n```")
        elif not re.match(r" +[-<\[]", body):
            notes.append(paragraph(inline(section)))
        elif heading != GLOBAL_OPTIONS or not command:
            options += [(f"`{name}`", about) for name, about in help_entries(body) if name != "-h, --help"]
    anchor = "-".join(["#disruptor", *command])
    yield table(
        ("command", "purpose"), ((f"[`{name}`]({anchor}-{name})", about) for name, about in subcommands)
    )
    yield table(("argument", "meaning"), options)
    yield from notes
    for name, _ in subcommands:
        yield from command_blocks(program, [*command, name])


def operation_blocks(route: str, operation: Json, types: Types) -> Iterator[str]:
    """Yield the description of one route."""

    def bodies(message: Json) -> str:
        content = message.get("content", {}).items()
        return "; ".join(f"`{media}`: {types.name(body.get('schema', {}))}" for media, body in content)

    yield f"### {inline(operation['summary'])}"
    yield f"`{route}`"
    yield from (paragraph(inline(chunk)) for chunk in operation.get("description", "").split("\n\n"))
    parameters = (
        (f"`{item['name']}`", item["in"], types.name(item["schema"]), inline(item.get("description", "")))
        for item in operation.get("parameters", [])
        if item["in"] != "path"
    )
    yield table(("parameter", "in", "type", "meaning"), parameters)
    if "requestBody" in operation:
        yield paragraph(f"Request body: {bodies(operation['requestBody'])}.")
    responses = (
        (status, inline(response["description"]), bodies(response))
        for status, response in operation["responses"].items()
        if status != "default"
    )
    yield table(("status", "meaning", "body"), responses)


def rest_blocks() -> Iterator[str]:
    """Yield the routes by topic, and then the types of their bodies."""
    api = load("disruptor-server/openapi.json")
    types = Types(api["components"]["schemas"])
    yield paragraph(
        "[Publish and read](../server/http.md) is the guide, and a server describes itself at "
        "`GET /api/v1/openapi.json`. Any route can fail with an `application/problem+json` body: "
        f"{types.reference('Failure')}."
    )
    for tag in api["tags"]:
        yield f"## {tag['name'].capitalize()}"
        for path, methods in api["paths"].items():
            for method, operation in methods.items():
                if tag["name"] in operation["tags"]:
                    yield from operation_blocks(f"{method.upper()} {path}", operation, types)
    yield "## Types"
    yield from types.sections()


def main() -> None:
    """Copy the manual, and replace the three placeholders."""
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("program", help="`disruptor`, or its path")
    parser.add_argument("directory", type=Path, help="such as target/manual; its pages are overwritten")
    arguments = parser.parse_args()
    directory, program = arguments.directory.resolve(), shutil.which(arguments.program)
    if directory.is_file() or ROOT.is_relative_to(directory) or directory.is_relative_to(ROOT / "docs"):
        parser.error(f"the manual can't be copied to {directory}: choose a directory such as target/manual")
    version = program and subprocess.run([program, "--version"], capture_output=True, check=False).stdout
    if not program or not version or not version.startswith(b"disruptor "):
        parser.error(f"{arguments.program} isn't the program `disruptor`: see docs/start/install.md")
    pages = {
        "config": page("Config keys", config_blocks()),
        "cli": page("Commands", command_blocks(Path(program).resolve(), [])),
        "rest": page("REST API", rest_blocks()),
    }
    shutil.copytree(ROOT / "docs", directory, dirs_exist_ok=True)
    for name, text in pages.items():
        (directory / f"reference/{name}.md").write_text(text, encoding="utf-8")


if __name__ == "__main__":
    main()
