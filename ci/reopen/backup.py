"""Two backups that share their files, of a service and of a pipeline with groups."""

import shutil
from pathlib import Path

import groups
import service
from responses import Responses
from server import Programs, Server


def back_up(programs: Programs, directory: Path, server: Server) -> None:
    """Add a backup to the directory."""
    programs.run(directory, "--url", server.url, "backup", "backups")


def write(programs: Programs, directory: Path) -> None:
    """Fill an empty directory."""
    with programs.serve_warehouse(directory) as server:
        groups.fill(server)
        back_up(programs, directory, server)
        service.fill(server)
        back_up(programs, directory, server)
    shutil.rmtree(directory / "data")


def observe(programs: Programs, directory: Path, seen: Responses) -> None:
    """Restore the newer backup, resume work, and add a third backup to the old ones."""
    programs.run(directory, "verify", "backups")
    programs.run(directory, "restore", "backups", "--data", "data")
    with programs.serve_warehouse(directory) as server:
        for kind in (groups, service):
            kind.read(server, seen)
            kind.resume(server, seen)
        back_up(programs, directory, server)
    for number in ("1", "2", "3"):
        programs.run(directory, "verify", "backups", "--backup", number)
