"""`paxoskv lock`, with real processes."""

import contextlib
import json
import os
import re
import shlex
import signal
import sys
import termios
import zipfile
from pathlib import Path
from subprocess import PIPE

import pytest
from harness.commands import (
    DAEMON,
    ESCAPING,
    IN_GROUP,
    IN_OTHER_GROUP,
    IN_OTHER_SESSION,
    PROGRAM,
    WAIT_S,
    Fifo,
    paused,
    running,
)
from harness.processes import started
from harness.terminals import ON_TERMINAL, opened_terminal, read_until

import paxoskv.sync
from paxoskv.cli.job import descendants

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs a subreaper, setsid(1) and timeout(1)")

# `paxoskv` with a keeper that takes the paths for other systems.
WITHOUT_LINUX = (
    *(sys.executable, "-c"),
    """
from paxoskv.cli import main
from paxoskv.cli.job import descendants, job
descendants._IS_LINUX = False
job._KEEPER = (*job._KEEPER[:-1], "import subprocess, sys; sys.platform = 'other'; " + job._KEEPER[-1])
main()
""",
)


@pytest.fixture
def name(request):
    return request.node.name


@pytest.fixture
def fifo(tmp_path):
    with contextlib.closing(Fifo(tmp_path / "fifo")) as opened:
        yield opened


@pytest.fixture
def terminal():
    with opened_terminal() as ends:
        yield ends


def finish(cluster, *arguments, **options):
    with running(cluster, "lock", *arguments, stdout=PIPE, stderr=PIPE, **options) as process:
        output, errors = process.communicate(timeout=WAIT_S)
    return process.returncode, output, errors


@pytest.mark.parametrize(
    ("command", "code"),
    [(["sh", "-c", "exit 7"], 7), (["sh", "-c", "kill -9 $$"], 137), (["no-such-program"], 127), (["/"], 126)],
)
def test_the_exit_code_is_the_commands_and_the_lock_is_released(cluster, kv, name, command, code):
    found, _, errors = finish(cluster, name, "--ttl", "1h", "--wait", "0", "--", *command)
    assert found == code
    assert (f"cannot run {command[0]!r}" in errors) == (code in (126, 127))
    assert kv.get(name).value is None


CENTURY = ("--once-per", "36500d")


def test_a_command_runs_once_per_period_and_only_a_retry_repeats_a_failure(cluster, kv, name):
    def run(code, *flags):
        return finish(cluster, name, *CENTURY, *flags, "--", "sh", "-c", f"echo ran; exit {code}")

    assert finish(cluster, name, *CENTURY, "--", "no-such-program")[0] == 127
    assert [run(7), run(0)] == [(7, "ran\n", ""), (0, "", "")]
    assert (kv.last_run(name).result, kv.last_run(name).failure) == ("failed", "exit code 7")
    assert [run(0, "--retry-failed"), run(0, "--retry-failed")] == [(0, "ran\n", ""), (0, "", "")]
    shown = json.loads(run(0, "--json")[1])
    assert (shown["ran"], shown["last_run"]["result"]) == (False, "succeeded")
    assert not kv.once_per(name, 36500 * 86_400, print)


@pytest.mark.parametrize("flags", [("--retry-failed",), (*CENTURY, "--limit", "2"), ("--once-per", "0.5s")])
def test_a_period_with_unsuitable_options_is_a_usage_error(cluster, kv, name, flags):
    code, output, errors = finish(cluster, name, *flags, "--", "echo", "ran")
    assert (code, output, kv.last_run(name)) == (2, "", None)
    assert "--once-per" in errors


def test_a_waiter_that_gives_up_names_the_holder(cluster, kv, name):
    with kv.lock(name, 60):
        code, _, errors = finish(cluster, name, "--wait", "0", "--", "true")
    assert code == 3
    assert f"its holder is '{os.uname().nodename} pid {os.getpid()}'" in errors


def test_the_command_gets_its_token_and_the_exact_arguments_and_environment(cluster, kv, name):
    odd = os.fsdecode(b"\xff \n" + "é".encode()) * 20_000
    before = kv.put(name, "x")
    kv.delete(name)
    script = 'printf %s "$PAXOSKV_LOCK_TOKEN:$1:$ODD"'
    command = ["--", "sh", "-c", script, "sh", odd]
    code, output, errors = finish(cluster, name, *command, env=os.environ | {"ODD": odd}, text=False)
    token, *rest = output.split(b":")
    assert (code, errors, rest) == (0, b"", [os.fsencode(odd)] * 2)
    assert int(token) > before


def test_a_signal_ends_all_descendants_before_the_lock_is_released(cluster, kv, name, fifo):
    slow = 'setsid sh -c \'trap "sleep 0.5; echo cleaned >&3; exit" TERM; sh -c "echo ready >&3; exec sleep 100"\' &'
    with running(cluster, "lock", name, "--ttl", "1h", "--", *fifo.script(*ESCAPING, slow, "wait")) as holder:
        fifo.wait_ready(len(ESCAPING) + 1)
        holder.terminate()
        with kv.lock(name, timeout=WAIT_S):
            assert fifo.read_line(timeout=0) == "cleaned"
            assert fifo.has_ended()
        assert holder.wait(WAIT_S) == 128 + signal.SIGTERM


def test_each_further_sigterm_stops_the_step_that_a_shell_waits_for(cluster, name, fifo):
    # The second signal may arrive before the listener has exited, and must not be reported too.
    handler = "trap : TERM; echo signalled >&3; exit"
    listener = f"sh -c 'trap \"{handler}\" TERM; echo ready >&3; while sleep 0.05; do :; done' &"
    script = fifo.script("trap : TERM;", listener, *[IN_OTHER_GROUP.replace(" &", ";")] * 2, "exit 1")
    with running(cluster, "lock", name, "--", *script) as holder:
        fifo.wait_ready(2)
        holder.terminate()
        assert fifo.read_line() == "signalled"
        holder.terminate()
        fifo.wait_ready()
        holder.terminate()
        assert holder.wait(WAIT_S) == 1
        assert fifo.has_ended()


def test_ctrl_c_at_a_password_prompt_turns_the_echo_back_on(cluster, name, fifo, terminal):
    keyboard, device = terminal
    script = fifo.script("stty -echo; echo ready >&3; read password")
    with running(cluster, "lock", name, "--", *script, program=[*ON_TERMINAL, *PROGRAM], stdin=device) as holder:
        fifo.wait_ready()
        assert not termios.tcgetattr(keyboard)[3] & termios.ECHO
        keyboard.write(b"\x03")
        assert holder.wait(WAIT_S) == 130
        assert termios.tcgetattr(keyboard)[3] & termios.ECHO


def test_a_lost_lock_kills_descendants_that_ignore_sigterm(cluster, kv, name, fifo):
    script = fifo.script("trap '' TERM;", *ESCAPING, "wait")
    with running(cluster, "lock", name, "--ttl", "4", "--", *script, stderr=PIPE) as holder:
        fifo.wait_ready(len(ESCAPING))
        kv.delete(name)
        assert holder.wait(WAIT_S) == 4
        assert fifo.has_ended()
        assert re.fullmatch(rf"lock-lost: .*'{re.escape(name)}'.*deleted.*\n", holder.stderr.read())


def test_killing_the_process_group_of_paxoskv_kills_all_descendants(cluster, name, fifo):
    script = fifo.script("trap '' TERM;", *ESCAPING, "wait")
    with running(cluster, "lock", name, "--ttl", "1h", "--", *script, process_group=0) as holder:
        fifo.wait_ready(len(ESCAPING))
        os.killpg(holder.pid, signal.SIGKILL)
        assert fifo.read_line() == ""


# Changes its pid as fast as it can, for longer than the test waits.
HOPPER = f"""
import os, time
os.setsid()
end, hops = time.monotonic() + {WAIT_S + 5}, 0
while time.monotonic() < end and not os.fork():
    hops += 1
    if hops == 20:
        os.write(3, b"ready" + os.linesep.encode())
os._exit(0)
"""


def test_descendants_that_keep_forking_do_not_escape(cluster, name, fifo):
    spawner = "setsid sh -c 'echo ready >&3; for n in $(seq 300); do (setsid sleep 100 &); done' &"
    script = fifo.script(shlex.join([sys.executable, "-S", "-c", HOPPER]), ";", spawner, "sleep 100")
    with running(cluster, "lock", name, "--", *script) as holder:
        fifo.wait_ready(2)
        holder.kill()
        assert fifo.read_line() == ""


def test_the_command_outlasts_renewals_but_not_the_lease_of_a_suspended_holder(cluster, kv, name, fifo):
    script = fifo.script("trap '' TERM;", *ESCAPING, "sleep 4.2; echo renewed >&3; wait")
    with running(cluster, "lock", name, "--ttl", "4", "--", *script) as holder:
        fifo.wait_ready(len(ESCAPING))
        assert fifo.read_line() == "renewed"
        holder.send_signal(signal.SIGSTOP)
        assert fifo.read_line() == ""
        holder.send_signal(signal.SIGCONT)
        assert holder.wait(WAIT_S) == 4


@pytest.mark.parametrize("with_holder", [False, True])
def test_the_command_does_not_outlive_its_keeper(cluster, name, fifo, with_holder):
    children = [IN_GROUP] if with_holder else ESCAPING
    script = fifo.script("trap 'echo $PPID >&3' USR1;", *children, "wait; wait")
    with running(cluster, "lock", name, "--ttl", "1h", "--", *script, stderr=PIPE) as holder:
        fifo.wait_ready(len(children))
        holder.send_signal(signal.SIGUSR1)  # The keeper forwards this only once it is fully set up.
        keeper_pid = int(fifo.read_line())
        if with_holder:
            holder.send_signal(signal.SIGSTOP)
        os.kill(keeper_pid, signal.SIGKILL)
        if with_holder:
            holder.kill()
            assert fifo.read_line() == ""
        else:
            assert holder.wait(WAIT_S) == 137
            assert fifo.has_ended()
            assert "keeper process" in holder.stderr.read()


def test_other_children_of_paxoskv_and_their_orphans_are_not_signalled(cluster, name, fifo):
    # The shell's child becomes a child of paxoskv. It leaves an orphan when told to, and that echoes a line.
    parent = 'exec 4<&0; (read line; (echo orphan; read line; echo $line) <&4 &) <&4 & exec "$@"'
    script = fifo.script(DAEMON, "sleep 100")
    program = ["sh", "-c", parent, "sh", *PROGRAM]
    with running(cluster, "lock", name, "--", *script, program=program, stdin=PIPE, stdout=PIPE) as holder:
        fifo.wait_ready()
        print(file=holder.stdin, flush=True)
        assert holder.stdout.readline() == "orphan\n"
        holder.terminate()
        holder.wait(WAIT_S)
        assert fifo.has_ended()
        assert holder.communicate("alive\n", timeout=WAIT_S)[0] == "alive\n"


def test_a_pid_that_has_passed_to_another_process_is_not_signalled():
    with started(["sleep", "100"]) as process:
        listed = descendants._read_proc(process.pid)
        descendants._send(listed._replace(start=listed.start - 1), signal.SIGKILL)
        descendants._send(listed, signal.SIGTERM)
        assert process.wait(WAIT_S) == -signal.SIGTERM


def test_background_processes_keep_running_after_a_normal_exit(cluster, kv, name, fifo):
    echo = "sh -c 'read line <&4 && echo ready >&3' &"
    script = fifo.script("exec 4<&0;", echo, f"setsid {echo}", "exit 1")
    with running(cluster, "lock", name, "--", *script, stdin=PIPE) as holder:
        assert holder.wait(WAIT_S) == 1
        assert kv.get(name).value is None
        print(file=holder.stdin, end="\n\n", flush=True)  # One byte each, since they read at the same time.
        fifo.wait_ready(2)


def test_orphans_are_reaped_while_the_command_runs(cluster, name):
    script = "pid=$(sleep 0.1 & echo $!); while [ -e /proc/$pid ]; do sleep 0.02; done"
    assert finish(cluster, name, "--", "sh", "-c", script) == (0, "", "")


def test_without_a_subreaper_descendants_are_found_through_ps(cluster, kv, name, fifo):
    script = fifo.script(
        "trap '' TERM;", IN_GROUP, IN_OTHER_GROUP, IN_OTHER_SESSION, "trap - TERM; echo ready >&3; wait"
    )
    with running(cluster, "lock", name, "--ttl", "4", "--", *script, program=WITHOUT_LINUX) as holder:
        fifo.wait_ready(4)
        kv.delete(name)
        assert holder.wait(WAIT_S) == 4
        assert fifo.read_line() == ""


def test_user_signals_reach_only_the_command_and_are_dropped_while_waiting(cluster, kv, name, fifo, terminal):
    screen, device = terminal
    traps = "trap 'echo USR1 >&3' USR1; trap 'echo USR2 >&3; exit 0' USR2;"
    child = "sh -c 'echo ready >&3; read line <&4; echo $line >&3' &"
    script = fifo.script("exec 4<&0;", traps, child, "wait; wait")
    other = kv.lock(name)
    other.acquire()
    with running(cluster, "lock", name, "--", *script, stdin=PIPE, stderr=device) as holder:
        read_until(screen, f"waiting for lock '{name}'".encode())
        holder.send_signal(signal.SIGUSR2)
        other.release()
        fifo.wait_ready()
        for number in (signal.SIGUSR1, signal.SIGUSR2):
            holder.send_signal(number)
            assert f"SIG{fifo.read_line()}" == number.name
        assert holder.wait(WAIT_S) == 0
        print("alive", file=holder.stdin, flush=True)
        assert fifo.read_line() == "alive"


def test_sighup_reaches_only_the_commands_group_until_the_command_exits(cluster, name, fifo):
    other = 'setsid sh -c \'trap "echo TERM >&3; exit" TERM; sh -c "echo ready >&3; exec sleep 100"\' &'
    script = fifo.script("trap 'echo HUP >&3; exit 5' HUP;", other, "wait")
    with running(cluster, "lock", name, "--", *script) as holder:
        fifo.wait_ready()
        holder.send_signal(signal.SIGHUP)
        assert holder.wait(WAIT_S) == 5
        assert [fifo.read_line() for _ in range(3)] == ["HUP", "TERM", ""]


@pytest.mark.parametrize("ending", ["lost", "killed", "terminated", "ctrl-c"])
def test_descendants_of_a_command_on_a_terminal_do_not_outlive_the_lock(cluster, kv, name, fifo, terminal, ending):
    keyboard, device = terminal
    step = "sh -c 'echo $0 >&3; exec sleep 100' $line; :"
    script = fifo.script("read line;", IN_OTHER_GROUP, DAEMON, step)
    # The shell reads the terminal afterwards. With SIGHUP ignored, the end of its session stops nothing.
    shell = 'trap "" HUP; sh -c \'echo $$; exec "$@"\' sh "$@"; echo $?; read line; echo $line'
    program = [*ON_TERMINAL, "sh", "-c", shell, "sh", *PROGRAM]
    with running(
        cluster, "lock", name, "--ttl", "4", "--", *script, program=program, stdin=device, stdout=PIPE
    ) as user:
        pid = int(user.stdout.readline())
        keyboard.write(b"ready\n")
        fifo.wait_ready(3)
        match ending:
            case "lost":
                kv.delete(name)
            case "ctrl-c":
                keyboard.write(b"\x03")
            case _:
                os.kill(pid, signal.SIGKILL if ending == "killed" else signal.SIGTERM)
        assert int(user.stdout.readline()) == {"lost": 4, "killed": 137, "terminated": 143, "ctrl-c": 130}[ending]
        assert fifo.read_line(timeout=WAIT_S if ending == "killed" else 0) == ""
        keyboard.write(b"returned\n")
        output = user.communicate(timeout=WAIT_S)[0]
        assert output == "returned\n" or ending == "killed"


@pytest.mark.parametrize("code", [0, 1])
def test_steps_do_not_outlive_a_command_that_catches_ctrl_c_and_exits(cluster, name, fifo, terminal, code):
    keyboard, device = terminal
    script = fifo.script(f"trap 'exit {code}' INT; read line;", IN_OTHER_GROUP, DAEMON if code else "", "wait")
    with running(cluster, "lock", name, "--", *script, program=[*ON_TERMINAL, *PROGRAM], stdin=device) as holder:
        keyboard.write(b"\n")
        fifo.wait_ready(1 + code)
        keyboard.write(b"\x03")
        assert holder.wait(WAIT_S) == code
        assert fifo.has_ended()


@pytest.mark.parametrize("number", [signal.SIGHUP, signal.SIGINT, signal.SIGTERM])
def test_a_command_that_handles_a_signal_goes_on_and_keeps_its_daemon_except_after_sigterm(
    cluster, name, fifo, terminal, tmp_path, number
):
    keyboard, device = terminal
    os.mkfifo(tmp_path / "ask")
    daemon = "(setsid sh -c 'exec 4<>ask; echo ready >&3; timeout 30 head -n 1 <&4 >&3' &);"
    loop = "until [ -e go ]; do sleep 0.02; done; exit 0"
    script = fifo.script("trap 'echo handled >&3' HUP INT TERM; read line;", daemon, loop)
    program = [*ON_TERMINAL, *PROGRAM]
    with running(cluster, "lock", name, "--", *script, program=program, stdin=device, cwd=tmp_path) as holder:
        keyboard.write(b"\n")
        fifo.wait_ready()
        if number == signal.SIGINT:
            keyboard.write(b"\x03")
        else:
            holder.send_signal(number)
        assert fifo.read_line() == "handled"
        (tmp_path / "go").touch()
        assert holder.wait(WAIT_S) == 0
        with open(tmp_path / "ask", "r+b", buffering=0) as ask:
            ask.write(b"alive\n")
            assert fifo.read_line() == ("" if number == signal.SIGTERM else "alive")


# Prints the signals that arrive until half a second after the first one.
COUNTER = """
import os, select, signal, time
readable, writable = os.pipe()
os.set_blocking(writable, False)
signal.set_wakeup_fd(writable)
for number in (signal.SIGINT, signal.SIGTERM):
    signal.signal(number, lambda *details: None)
print(os.getppid(), flush=True)
select.select([readable], [], [])
time.sleep(0.5)
print(*os.read(readable, 100))
"""


@pytest.mark.parametrize(("shell", "number"), [('exec "$@"', signal.SIGINT), ('"$@"; :', signal.SIGTERM)])
def test_a_signal_reaches_the_command_of_a_nested_lock_once(cluster, name, shell, number):
    inner = [*PROGRAM, "lock", f"{name}/inner", "--endpoints", ",".join(cluster.endpoints)]
    command = ["sh", "-c", shell, "sh", *inner, "--", sys.executable, "-S", "-c", COUNTER]
    with running(cluster, "lock", name, "--", *command, stdout=PIPE) as holder:
        holder.stdout.readline()
        holder.send_signal(number)
        assert holder.stdout.read() == f"{number:d}\n"


def test_a_signal_to_both_paxoskv_and_the_keeper_reaches_the_command_once(cluster, name):
    with running(cluster, "lock", name, "--", sys.executable, "-S", "-c", COUNTER, stdout=PIPE) as holder:
        os.kill(int(holder.stdout.readline()), signal.SIGTERM)
        holder.terminate()
        assert holder.stdout.read() == f"{signal.SIGTERM:d}\n"


def test_a_signal_from_the_command_to_its_parent_is_forwarded(cluster, name):
    assert finish(cluster, name, "--", "sh", "-c", "kill $PPID; exec sleep 10") == (128 + signal.SIGTERM, "", "")


def test_a_suspended_keeper_still_stops_the_command(cluster, kv, name, fifo):
    script = fifo.script("kill -STOP $PPID;", DAEMON, "sleep 100")
    with running(cluster, "lock", name, "--ttl", "2", "--", *script) as holder:
        fifo.wait_ready()
        kv.delete(name)
        assert holder.wait(WAIT_S) == 4
        assert fifo.has_ended()


def test_the_package_may_be_in_a_zip_file(cluster, name, tmp_path):
    package = Path(paxoskv.__file__).parent
    with zipfile.ZipFile(tmp_path / "code.zip", "w") as archive:
        for path in package.rglob("*.py"):
            archive.write(path, path.relative_to(package.parent))
    script = "import sys; sys.path.insert(0, 'code.zip'); from paxoskv import cli; print(cli.__file__); cli.main()"
    code, output, _ = finish(
        cluster, name, "--", "sh", "-c", "exit 7", program=[sys.executable, "-c", script], cwd=tmp_path
    )
    assert (code, "code.zip" in output) == (7, True)


def test_a_command_that_prompts_in_the_background_is_reported_and_goes_on_in_the_foreground(cluster, name, terminal):
    user, device = terminal
    program = [*ON_TERMINAL, "sh", "-mc", '"$@" </dev/null & read line; fg >/dev/null', "sh", *PROGRAM]
    command = ["sh", "-c", "read line </dev/tty; echo $line"]
    with running(cluster, "lock", name, "--", *command, program=program, stdin=device, stdout=PIPE) as shell:
        read_until(user, b"'sh' needs the terminal")
        user.write(b"\nanswer\n")
        assert (shell.communicate(timeout=WAIT_S)[0], shell.returncode) == ("answer\n", 0)


def test_a_taken_lock_gives_code_3_and_an_interrupted_wait_130(cluster, kv, name, terminal):
    screen, device = terminal
    with kv.lock(name):
        code, output, errors = finish(cluster, name, "--wait", "0", "--json", "--", "echo", "ran")
        assert (code, json.loads(output)["error"]) == (3, "lock-timeout")
        assert errors.startswith("lock-timeout: ")
        with running(cluster, "lock", name, "--wait", "1h", "--", "echo", "ran", stdout=PIPE, stderr=device) as waiter:
            read_until(screen, b"waiting for lock")
            waiter.terminate()
            read_until(screen, b"the command was not run")
            assert (waiter.communicate(timeout=WAIT_S)[0], waiter.returncode) == ("", 130)


@pytest.mark.parametrize("nodes", [(2, 3), (1, 2, 3)])
def test_wait_holds_without_a_quorum_and_gives_code_3(cluster, name, nodes):
    with paused(cluster, *nodes):
        code, output, errors = finish(
            cluster, name, "--wait", "0.5", "--timeout", "1000", "--json", "--", "echo", "ran"
        )
    assert (code, json.loads(output)["definite"]) == (3, True), errors


def test_the_command_is_stopped_during_an_outage(cluster, name, fifo):
    with running(cluster, "lock", name, "--ttl", "2", "--", *fifo.script(DAEMON, "sleep 100"), stderr=PIPE) as holder:
        fifo.wait_ready()
        with paused(cluster, 2, 3):
            assert holder.wait(WAIT_S) == 4
        assert fifo.has_ended()
        assert "could not be renewed" in holder.stderr.read()


def test_a_release_that_fails_gives_a_warning(cluster, name):
    arguments = [name, "--ttl", "1h", "--", "sh", "-c", "echo ready; cat"]
    with running(cluster, "lock", *arguments, stdin=PIPE, stdout=PIPE, stderr=PIPE) as holder:
        holder.stdout.readline()
        with paused(cluster, 2, 3):
            errors = holder.communicate(timeout=WAIT_S)[1]
    assert holder.returncode == 0
    assert "could not be released" in errors


def test_a_lock_that_is_lost_before_the_command_starts_gives_code_3(cluster, name):
    late = (
        "from paxoskv.cli import main; from paxoskv.cli.data import lock; lock._valid_until = lambda held: 0.0; main()"
    )
    code, output, errors = finish(cluster, name, "--", "echo", "ran", program=[sys.executable, "-c", late])
    assert (code, output) == (3, "")
    assert "the command was not run" in errors


def test_a_limit_admits_that_many_commands_each_with_its_own_slot(cluster, kv, name):
    with kv.semaphore(name, 2) as mine:
        arguments = [name, "--limit", "2", "--wait", "0", "--", "sh", "-c", "echo $PAXOSKV_LOCK_SLOT; cat"]
        with running(cluster, "lock", *arguments, stdin=PIPE, stdout=PIPE) as second:
            assert {mine.slot, int(second.stdout.readline())} == {0, 1}
            assert finish(cluster, *arguments)[:2] == (3, "")
        assert second.returncode == 0


@pytest.mark.parametrize("option", [("--ttl", "10ms"), ("--limit", "0"), ("--prefer", "no address")])
def test_bad_arguments_give_code_2(cluster, name, option):
    assert finish(cluster, name, *option, "--", "echo", "ran")[:2] == (2, "")


def test_descendants_that_ignore_a_forwarded_signal_are_killed_before_the_release(cluster, kv, name, fifo):
    script = fifo.script("trap '' TERM;", *ESCAPING, "trap - TERM; echo ready >&3; wait")
    with running(cluster, "lock", name, "--", *script) as holder:
        fifo.wait_ready(len(ESCAPING) + 1)
        holder.terminate()
        with kv.lock(name, timeout=WAIT_S):
            assert fifo.has_ended()
        assert holder.wait(WAIT_S) == 128 + signal.SIGTERM
