"""Generate the command reference from --help: `python docs/cli.py > docs/cli.md`."""

import sys

import click

from peer.cli.help import CONTEXT, SHOWS_ALL, WIDTH
from peer.cli.main import COMMANDS, group

HEAD = """# Command line

Generated from `--help` by `make docs`.

The exit status is 0 on success or after Ctrl-C, 1 for an invalid setting or another error that the user can fix, 2 for
a usage error such as an unknown option, 70 for an internal error, and 75 for a temporary failure such as a network
outage. The status is 130 if startup or a simulation is interrupted. `peer join` also exits with 1 if the run has
ended, but its model [was not confirmed](concepts.md#verdicts) to be the swarm's.
"""


def reference() -> str:
    """Return docs/cli.md."""
    root = click.Context(group, info_name="peer", terminal_width=WIDTH, **CONTEXT)
    root.meta[SHOWS_ALL] = True
    pages = [_page("peer", group, root)]
    for name in COMMANDS:
        found = group.get_command(root, name)
        if found is not None:
            context = click.Context(found, info_name=name, parent=root, terminal_width=WIDTH)
            pages.append(_page(f"peer {name}", found, context))
            for below, each in _visible(found):
                context_below = click.Context(each, info_name=below, parent=context, terminal_width=WIDTH)
                pages.append(_page(f"peer {name} {below}", each, context_below))
    return "\n".join([HEAD, *pages])


def _visible(command: click.Command) -> list[tuple[str, click.Command]]:
    """Return a command's visible subcommands by name."""
    below = command.commands if isinstance(command, click.Group) else {}
    return [(name, each) for name, each in below.items() if not each.hidden]


def _page(title: str, command: click.Command, context: click.Context) -> str:
    text = "\n".join(line.rstrip() for line in command.get_help(context).splitlines())
    return f"## {title}\n\n```text\n{text}\n```\n"


if __name__ == "__main__":
    sys.stdout.write(reference())
