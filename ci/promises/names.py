"""Reads the surface of the Python and TypeScript clients: their exports, members and parameters."""

import ast
import importlib.util
import inspect
import json
import shutil
import subprocess
import sys
import tempfile
import textwrap
import tomllib
from collections.abc import Callable
from inspect import Parameter
from pathlib import Path
from types import ModuleType

import surface
from server import TOOLS
from surface import Surface

PACKAGE = "disruptor_pipeline"
# `async with` and `async for` call these.
SPECIAL_METHODS = {"__aenter__", "__aexit__", "__aiter__", "__anext__"}


def of_function(location: str, function: Callable[..., object]) -> Surface:
    """Return the ways to pass each parameter, and the parameters without a default."""
    ways = {"await" if inspect.iscoroutinefunction(function) else "a plain call"}
    required = set()
    parameters = [it for it in inspect.signature(function).parameters.values() if it.name != "self"]
    for place, parameter in enumerate(parameters, 1):
        if parameter.kind in {Parameter.VAR_POSITIONAL, Parameter.VAR_KEYWORD}:
            continue
        if parameter.kind is not Parameter.KEYWORD_ONLY:
            ways.add(f"argument {place} {parameter.name}")
        if parameter.kind is not Parameter.POSITIONAL_ONLY:
            ways.add(f"{parameter.name}=")
        if parameter.default is Parameter.empty:
            required.add(parameter.name)
    return {(location, "has"): ways, (location, "requires"): required}


def assigned_fields(function: Callable[..., object]) -> set[str]:
    """Return the fields that a method sets on `self`."""
    tree = ast.parse(textwrap.dedent(inspect.getsource(function)))
    attributes = [node for node in ast.walk(tree) if isinstance(node, ast.Attribute)]
    return {it.attr for it in attributes if isinstance(it.ctx, ast.Store) and ast.unparse(it.value) == "self"}


def of_class(location: str, kind: type) -> Surface:
    """Return the constructor, the fields and the methods of a class."""
    found = of_function(f"{location}()", kind)
    names = set(dir(kind)) - set(dir(Exception))
    if hasattr(kind, "__dataclass_fields__"):
        names |= set(kind.__dataclass_fields__)
    elif "__init__" in vars(kind):
        names |= assigned_fields(vars(kind)["__init__"])
    public = {name for name in names if not name.startswith("_") or name in SPECIAL_METHODS}
    for name in public:
        if inspect.isfunction(getattr(kind, name, None)):
            found |= of_function(f"{location}.{name}()", getattr(kind, name))
    if issubclass(kind, Exception):
        public.add("the base Exception")
    if type_parameters := getattr(kind, "__parameters__", ()):
        public.add(f"{len(type_parameters)} type arguments")
    return found | {(location, "has"): public}


def of_module(module: ModuleType) -> Surface:
    """Return what a Python module lists in `__all__`."""
    found: Surface = {("python exports", "has"): set(module.__all__)}
    for name in module.__all__:
        value = getattr(module, name)
        if inspect.isclass(value):
            found |= of_class(f"python {name}", value)
        elif inspect.isfunction(value):
            found |= of_function(f"python {name}()", value)
    return found


def load(path: Path) -> ModuleType:
    """Import a file as the client's package, even if another version is installed."""
    spec = importlib.util.spec_from_file_location(PACKAGE, path)
    if not spec or not spec.loader:
        raise FileNotFoundError(path)
    module = importlib.util.module_from_spec(spec)
    sys.modules[PACKAGE] = module
    spec.loader.exec_module(module)
    return module


def of_javascript(path: Path) -> Surface:
    """Return what the TypeScript compiler finds in a module."""
    with tempfile.TemporaryDirectory() as directory:
        # Node.js looks for packages beside the script.
        script = shutil.copy(Path(__file__).with_name("typescript_names.mjs"), directory)
        Path(directory, "node_modules").symlink_to(TOOLS / "generator/node_modules")
        return surface.from_text(subprocess.check_output(["node", script, path], text=True))


def of_clients(clients: Path) -> Surface:
    """Return the surface of both packages in this directory."""
    project = tomllib.loads((clients / "python/pyproject.toml").read_text())["project"]
    package = json.loads((clients / "typescript/package.json").read_text())
    packages: Surface = {
        ("python package", "has"): {project["name"]},
        ("typescript package", "has"): {package["name"], *package["exports"]},
    }
    return (
        packages
        | of_module(load(clients / "python" / PACKAGE / "__init__.py"))
        | of_javascript(clients / "typescript" / package["exports"]["."]["default"])
    )
