"""The ``fusefs`` command: its verbs, and the one place where a failure becomes a line and an exit code."""

from __future__ import annotations

import contextlib
import json
import os
import sys
import traceback
from collections.abc import Sequence

import click

from fusefs.cli.options import with_json
from fusefs.cli.output import Failure, open_standard_streams
from node.host import notify
from node.host.exitcodes import Exit, describe, exit_code, first_leaf
from node.host.loading import load
from node.host.streams import drop_unwritable, harmless

DEBUG_VARIABLE = "FUSEFS_DEBUG"
INTERRUPTED = 130  # as a shell says it: 128 + SIGINT
COMMANDS = {  # and the modules that have them
    "clone": "cmd_clone", "down": "cmd_down", "fsck": "cmd_fsck", "gc": "cmd_gc", "member": "cmd_member",
    "mount": "cmd_mount", "profile": "cmd_profile", "rebalance": "cmd_rebalance", "scrub": "cmd_rebalance",
    "server": "cmd_server", "status": "cmd_status", "sync": "cmd_sync", "umount": "cmd_umount", "up": "cmd_up",
}  # fmt: skip


class Commands(click.Group):
    """Loads a command when it is called: what the others need takes longer to load than most commands to run."""

    def list_commands(self, ctx: click.Context) -> list[str]:
        return sorted({*COMMANDS, *super().list_commands(ctx)})

    def get_command(self, ctx: click.Context, cmd_name: str) -> click.Command | None:
        if cmd_name in COMMANDS and cmd_name not in self.commands:
            self.add_command(getattr(load(f"fusefs.cli.{COMMANDS[cmd_name]}"), cmd_name))
        return super().get_command(ctx, cmd_name)


@click.group(cls=Commands, context_settings={"help_option_names": ["-h", "--help"], "max_content_width": 100})
@click.version_option(package_name="fusefs")
@with_json
def cli() -> None:
    """A distributed filesystem, mounted by FUSE.

    \b
    Exit codes: 0 ok, 1 failed, 2 usage, 3 finished with findings, 4 no quorum or unreachable,
    5 not authorized, 6 not found, 7 integrity.
    """


def main(arguments: Sequence[str] | None = None) -> int:
    """Run one command; return the exit code. Nothing but the interpreter's own end escapes."""
    open_standard_streams()
    words = list(sys.argv[1:] if arguments is None else arguments)
    try:
        result = cli.main(args=words, prog_name="fusefs", standalone_mode=False)
        return int(result) if isinstance(result, int) else Exit.OK
    except click.exceptions.NoArgsIsHelpError as error:
        click.echo(error.format_message(), err=True)
        return Exit.USAGE
    except (click.Abort, KeyboardInterrupt):
        return INTERRUPTED
    except BaseExceptionGroup as group:
        if group.split(KeyboardInterrupt)[0] is None:
            return _fail_with(words, first_leaf(group))
        return INTERRUPTED
    except BrokenPipeError:  # whoever read us has gone
        return Exit.FAILED
    except Exception as error:
        return _fail_with(words, error)
    finally:
        drop_unwritable()


def _fail_with(words: list[str], error: BaseException) -> int:
    if os.environ.get(DEBUG_VARIABLE):
        traceback.print_exception(error)
    if isinstance(error, Failure):
        return _fail(words, str(error), error.code)
    if isinstance(error, click.ClickException):
        return _fail(words, error.format_message(), error.exit_code)
    if isinstance(error, click.Abort):
        return INTERRUPTED
    line = describe(error)
    if line is None:
        what = traceback.format_exception_only(error)[-1].strip().splitlines()[0]
        line = f"unexpected {what}; {DEBUG_VARIABLE}=1 shows where, the logs are in DIR/log"
    return _fail(words, line, exit_code(error))


def _fail(words: list[str], line: str, code: int) -> int:
    print(f"fusefs: {harmless(line)}", file=sys.stderr)
    notify.status(harmless(line))  # where it is a unit, as `mount -f`
    if "--json" in words:
        with contextlib.suppress(OSError):  # that nobody can be told there may be what has failed
            print(json.dumps({"error": line, "exit": int(code)}), flush=True)
    return int(code)


if __name__ == "__main__":
    sys.exit(main())
