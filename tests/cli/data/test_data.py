"""Single-key commands against a real cluster: output and exit codes."""

import contextlib
import json
import os
import pty
import random
import re
import shlex
import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
from cli.calling import PROGRAM, Call, program
from client.fake_node import FakeNode, threaded_nodes
from harness.processes import started
from harness.waiting import eventually

from paxoskv.tools.local.launcher import LocalCluster

DONE, ABSENT_OR_CONFLICT, BAD_USAGE, DEFINITE, UNKNOWN, IO_ERROR, INTERRUPTED = 0, 1, 2, 3, 4, 74, 130
UNREACHABLE = "127.0.0.1:1"


def printed(text: str) -> dict[str, object]:
    """Parse output that consists of one JSON object."""
    found = json.loads(text)
    assert isinstance(found, dict)
    return found


# 0: success.


def test_a_value_comes_back_byte_for_byte(paxoskv: Call) -> None:
    written = paxoskv("put", "greeting", "hello")
    assert (written.exit_code, written.stderr) == (DONE, "")
    assert int(written.stdout) > 0
    read = paxoskv("get", "greeting")
    assert (read.exit_code, read.stdout, read.stderr) == (DONE, "hello", "")


def test_each_command_prints_its_result(paxoskv: Call) -> None:
    assert paxoskv("incr", "n").stdout == "1\n"
    assert paxoskv("incr", "n", "41").stdout == "42\n"
    assert paxoskv("incr", "n", "-50").stdout == "-8\n"
    assert paxoskv("append", "n", "0").stdout == "3\n"
    assert paxoskv("swap", "n", "new").stdout == "-80"
    assert paxoskv("swap", "fresh", "new").stdout == ""
    assert int(paxoskv("cas", "n", "new", "newer").stdout) > 0
    assert int(paxoskv("cas", "created", "now", "--absent").stdout) > 0
    deleted = paxoskv("delete", "n")
    assert (deleted.exit_code, deleted.output) == (DONE, "")


def test_with_json_each_command_prints_one_object(paxoskv: Call) -> None:
    version = printed(paxoskv("put", "j", "a", "--json").stdout)["version"]
    assert isinstance(version, int)
    assert printed(paxoskv("get", "j", "--json").stdout) == {"value": "a", "version": version, "found": True}
    swapped = printed(paxoskv("swap", "j", "5", "--json").stdout)
    assert swapped.keys() == {"value", "version", "found"}
    assert (swapped["value"], swapped["found"]) == ("a", True)
    assert printed(paxoskv("incr", "j", "--json").stdout)["value"] == 6
    assert printed(paxoskv("append", "j", "0", "--json").stdout)["length"] == 2
    assert printed(paxoskv("cas", "j", "60", "x", "--json").stdout).keys() == {"version"}
    assert printed(paxoskv("delete", "j", "--json").stdout) == {"version": 0, "found": True}
    assert printed(paxoskv("swap", "j", "x", "--json").stdout)["found"] is False


def test_conditions_on_versions(paxoskv: Call) -> None:
    version = paxoskv("put", "lock", "mine", "--if-version", "0").stdout.strip()
    assert paxoskv("put", "lock", "yours", "--if-version", "0").exit_code == ABSENT_OR_CONFLICT
    assert paxoskv("delete", "lock", "--if-version", "1").exit_code == ABSENT_OR_CONFLICT
    assert paxoskv("delete", "lock", "--if-version", version).exit_code == DONE
    paxoskv("put", "lock", "mine")
    for other in ("yours", ""):
        assert paxoskv("delete", "lock", "--if-value", other).exit_code == ABSENT_OR_CONFLICT
    assert paxoskv("delete", "lock", "--if-value", "mine").exit_code == DONE


# 1: absent, or the condition does not hold.


@pytest.mark.parametrize("command", ["get", "delete"])
def test_an_absent_key_is_reported_on_stderr_and_exits_with_1(paxoskv: Call, command: str) -> None:
    result = paxoskv(command, "nowhere")
    assert (result.exit_code, result.stdout, result.stderr) == (ABSENT_OR_CONFLICT, "", "nowhere is absent\n")
    assert paxoskv(command, "-", stdin=b"nowhere").stderr == "nowhere is absent\n"
    assert paxoskv(command, "no\udcffwhere").stderr == "no\\xffwhere is absent\n"
    result = paxoskv(command, "nowhere", "--json")
    assert result.exit_code == ABSENT_OR_CONFLICT
    assert printed(result.stdout)["found"] is False


REFUSED = {
    "put": (["put", "held", "x", "--if-version", "1"], "condition-failed"),
    "delete": (["delete", "held", "--if-version", "1"], "condition-failed"),
    "cas": (["cas", "held", "other", "x"], "condition-failed"),
    "cas of what is there": (["cas", "held", "x", "--absent"], "condition-failed"),
}


@pytest.mark.parametrize("what", REFUSED)
def test_a_failed_condition_exits_with_1_and_reports_the_current_state(paxoskv: Call, what: str) -> None:
    arguments, code = REFUSED[what]
    version = int(paxoskv("put", "held", "value").stdout)
    text = paxoskv(*arguments)
    assert (text.exit_code, text.stdout) == (ABSENT_OR_CONFLICT, "")
    assert text.stderr.startswith(f"{code}: ")
    assert re.search(rf"version {version}\b.*'value'", text.stderr)
    error = printed(paxoskv(*arguments, "--json").stdout)
    assert (error["error"], error["definite"], error["value"], error["version"]) == (code, True, "value", version)


def test_an_overflow_a_non_integer_or_an_oversized_append_is_a_definite_error(paxoskv: Call) -> None:
    paxoskv("put", "most", str(2**63 - 1))
    result = paxoskv("incr", "most")
    assert result.exit_code == DEFINITE
    assert result.stderr.startswith("integer-overflow: ")
    paxoskv("put", "text", "words")
    result = paxoskv("incr", "text", "--json")
    error = printed(result.stdout)
    assert (result.exit_code, error["error"], error["value"]) == (DEFINITE, "not-an-integer", "words")
    paxoskv("put", "long", "-", stdin=b"x" * 1024 * 1024)
    result = paxoskv("append", "long", "y", "--json")
    assert (result.exit_code, printed(result.stdout)["error"]) == (DEFINITE, "value-too-large")
    assert len(result.stderr) < 200, "the error must not quote a long value"


# 2: bad usage.

USAGE = {
    "no key": (["get"], "Missing argument 'KEY'"),
    "no value": (["put", "k"], "Missing argument 'VALUE'"),
    "too many values": (["put", "k", "a", "b"], "unexpected extra argument"),
    "no such command": (["putt", "k", "v"], "No such command 'putt'"),
    "no such option": (["get", "k", "--josn"], "No such option '--josn'"),
    "a misspelt option where a value could be": (["put", "k", "--if-versio=3"], "Did you mean --if-version?"),
    "no number": (["incr", "k", "many"], "'many' is not a valid integer"),
    "a negative version": (["put", "k", "v", "--if-version", "-1"], "-1 is not in the range"),
    "no timeout": (["get", "k", "--timeout", "0"], "'--timeout'"),
    "one value for cas": (["cas", "k", "v"], "give KEY EXPECTED VALUE, or KEY VALUE --absent"),
    "two values for an absent key": (
        ["cas", "k", "a", "b", "--absent"],
        "give KEY EXPECTED VALUE, or KEY VALUE --absent",
    ),
    "standard input twice": (["cas", "k", "-", "-"], "give - once"),
}


@pytest.mark.parametrize("what", USAGE)
def test_bad_usage_exits_with_2_and_says_what_is_wrong(paxoskv: Call, what: str) -> None:
    arguments, complaint = USAGE[what]
    result = paxoskv(*arguments)
    assert (result.exit_code, result.stdout) == (BAD_USAGE, "")
    assert complaint in result.stderr
    assert "--help' for help." in result.stderr
    result = paxoskv(*arguments, "--json")
    error = printed(result.stdout)
    assert (result.exit_code, error["error"], error["definite"]) == (BAD_USAGE, "bad-usage", True)
    assert complaint in str(error["message"])


REQUESTS = {
    "no endpoint": (["get", "k", "--endpoints", "here"], "'here' is not a valid endpoint; it must be host:port"),
    "a stranger preferred": (
        ["get", "k", "--prefer", "here:1"],
        "which is not among the endpoints; those are 127.0.0.1:",
    ),
    "a number beyond 64 bits": (["incr", "k", str(2**63)], "incr adds a signed 64-bit integer"),
}


@pytest.mark.parametrize("what", REQUESTS)
def test_a_bad_request_exits_with_2_and_one_line(paxoskv: Call, what: str) -> None:
    arguments, complaint = REQUESTS[what]
    result = paxoskv(*arguments)
    assert (result.exit_code, result.stdout) == (BAD_USAGE, "")
    assert result.stderr.startswith("bad-request: ")
    assert complaint in result.stderr
    assert result.stderr.count("\n") == 1
    error = printed(paxoskv(*arguments, "--json").stdout)
    assert (error["error"], error["definite"]) == ("bad-request", True)


@pytest.mark.parametrize(
    ("key", "value_bytes", "complaint"),
    [
        ("", 1, "this one 0"),
        ("k" * 1025, 1, "this one 1025"),
        ("k", (1 << 20) + 1, "this one 1048577"),
        ("k", 17 << 20, "more than 16777216 bytes"),
    ],
    ids=["an empty key", "a long key", "a long value", "input that may have no end"],
)
def test_exceeding_a_limit_is_a_definite_error(paxoskv: Call, key: str, value_bytes: int, complaint: str) -> None:
    result = paxoskv("put", key, "-", "--json", stdin=bytes(value_bytes))
    assert result.exit_code == DEFINITE
    assert re.fullmatch(rf"out-of-limits: .*{complaint}\b.*\n", result.stderr)
    assert printed(result.stdout)["definite"] is True


def test_a_misspelt_option_changes_nothing(paxoskv: Call) -> None:
    paxoskv("put", "careful", "value")
    assert paxoskv("put", "careful", "--jsn").exit_code == BAD_USAGE
    assert paxoskv("get", "careful").stdout == "value"


# 3: a definite error. 4: the outcome is unknown.


def test_an_unreachable_cluster_exits_with_3_and_names_every_node(paxoskv: Call) -> None:
    arguments = ["put", "k", "v", "--endpoints", f"{UNREACHABLE},127.0.0.1:2", "--timeout", "0.2"]
    result = paxoskv(*arguments)
    assert (result.exit_code, result.stdout) == (DEFINITE, "")
    assert result.stderr.startswith("not-reached: ")
    assert f"{UNREACHABLE}: Connection refused; 127.0.0.1:2: Connection refused" in result.stderr
    error = printed(paxoskv(*arguments, "--json").stdout)
    assert (error["error"], error["definite"]) == ("not-reached", True)


@contextlib.contextmanager
def paused(cluster: LocalCluster, *numbers: int) -> Iterator[None]:
    for number in numbers:
        cluster.signal(number, signal.SIGSTOP)
    try:
        yield
    finally:
        for number in numbers:
            cluster.signal(number, signal.SIGCONT)


def test_without_a_majority_a_started_write_is_unknown_and_an_unstarted_one_is_unavailable(
    cluster: LocalCluster, paxoskv: Call
) -> None:
    first = ["--endpoints", cluster.endpoints[0]]
    paxoskv("put", "held-by-1", "v", *first)

    def has_lost_its_peers():
        [status] = json.loads(paxoskv("status", *first, "--json").stdout)
        return all(link["state"] != "up" for link in status["peers"].values())

    with paused(cluster, 2, 3):
        for arguments, exit_code, error, definite in (
            (["put", "held-by-1", "w"], UNKNOWN, "outcome-unknown", False),
            (["put", "never-seen", "w"], DEFINITE, "unavailable", True),
            (["get", "held-by-1"], DEFINITE, "unavailable", True),
        ):
            if definite:  # Any write starts at once while a peer seems to be connected.
                eventually(has_lost_its_peers)
            result = paxoskv(*arguments, *first, "--timeout", "1.5", "--json")
            found = printed(result.stdout)
            assert (result.exit_code, found["error"], found["definite"]) == (exit_code, error, definite)
            assert result.stderr.startswith(f"{error}: ")
            assert f"{cluster.endpoints[0]}: " in result.stderr
    assert paxoskv("get", "held-by-1", "--timeout", "20").stdout in ("v", "w")


# Endpoints.


def test_the_endpoints_option_overrides_the_environment(paxoskv: Call, cluster: LocalCluster) -> None:
    paxoskv("put", "where", "here")
    assert paxoskv("get", "where", PAXOSKV_ENDPOINTS=UNREACHABLE, PAXOSKV_TIMEOUT="0.1").exit_code == DEFINITE
    assert paxoskv("get", "where", "--endpoints", cluster.endpoints[2], PAXOSKV_ENDPOINTS=UNREACHABLE).stdout == "here"
    assert paxoskv("get", "where", PAXOSKV_PREFER=cluster.endpoints[1]).stdout == "here"


def test_an_environment_variable_selects_json_output(paxoskv: Call) -> None:
    assert printed(paxoskv("get", "nowhere", PAXOSKV_JSON="1").stdout)["found"] is False
    assert printed(paxoskv("get", "", PAXOSKV_JSON="true").stdout)["error"] == "out-of-limits"
    assert printed(paxoskv("get", PAXOSKV_JSON="1").stdout)["error"] == "bad-usage"
    assert paxoskv("get", "nowhere", PAXOSKV_JSON="0").stdout == ""


# Bytes.

EVERY_BYTE = bytes(range(256)) + b"\n\r\n\0"


def test_a_value_from_standard_input_may_be_any_bytes(environment: dict[str, str]) -> None:
    assert program("put", "binary", "-", env=environment, stdin=EVERY_BYTE).returncode == DONE
    assert program("get", "binary", env=environment).stdout == EVERY_BYTE
    assert program("swap", "binary", "-", env=environment, stdin=b"").stdout == EVERY_BYTE
    assert program("append", "binary", "-", env=environment, stdin=b"\xff").stdout == b"1\n"
    assert program("cas", "binary", "-", "done", env=environment, stdin=b"\xff").returncode == DONE
    assert program("get", "binary", env=environment).stdout == b"done"


def test_json_uses_base64_for_binary_data(paxoskv: Call) -> None:
    paxoskv("put", "b64", "-", stdin=b"\xff\x00")
    assert printed(paxoskv("get", "b64", "--json").stdout)["value_base64"] == "/wA="
    assert "value" not in printed(paxoskv("get", "b64", "--json").stdout)


def test_arguments_are_the_bytes_that_were_typed(environment: dict[str, str]) -> None:
    assert program("put", b"key-\xff", b"v-\xfe", env=environment).returncode == DONE
    assert program("get", b"key-\xff", env=environment).stdout == b"v-\xfe"


@pytest.mark.parametrize("value", ["-5", "-", "--", "--json", "-h"])
def test_values_that_begin_with_a_dash(paxoskv: Call, value: str) -> None:
    if value == "-5":
        paxoskv("put", "dash", value)
    elif value == "-":
        paxoskv("put", "dash", "-", stdin=b"-")
    else:
        paxoskv("put", "--timeout", "5", "dash", "--", value)
    assert paxoskv("get", "dash").stdout == value


@pytest.mark.parametrize("value", ["-hi", "- buy the milk", "-Zx9hQ"])
def test_a_value_containing_dash_h_does_not_print_help(paxoskv: Call, value: str) -> None:
    """Otherwise the command would print help and exit with 0 without writing the value."""
    assert "Usage:" in paxoskv("put", "-h").stdout
    assert paxoskv("put", "dash", value).exit_code == DONE
    assert paxoskv("get", "dash").stdout == value
    assert paxoskv("cas", "dash", "other", value).exit_code == 1
    assert paxoskv("put", "dash", "-h").exit_code == 2
    assert "Usage:" in paxoskv("put", "-h").stdout


def test_a_trailing_newline_is_added_only_on_a_terminal(environment: dict[str, str]) -> None:
    program("put", "for-people", "hello", env=environment)
    ours, theirs = pty.openpty()
    subprocess.run([*PROGRAM, "get", "for-people"], env=environment, stdout=theirs, check=True)
    assert os.read(ours, 100) == b"hello\r\n"
    os.close(ours)
    os.close(theirs)


@pytest.mark.parametrize("unbuffered", ["", "1"])
def test_a_broken_pipe_is_not_reported_as_an_absent_key(environment: dict[str, str], unbuffered: str) -> None:
    program("put", "long", "-", env=environment, stdin=random.Random(1).randbytes(1024 * 1024))
    variables = environment | {"PYTHONUNBUFFERED": unbuffered}
    with started(
        [*PROGRAM, "get", "long"], text=False, env=variables, stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.read(1)
        process.stdout.close()
        assert process.stderr.read() == b""
    assert process.returncode == 141


@pytest.mark.parametrize("arguments", [["get", "long"], ["get", "long", "--json"], ["scan", "long"]], ids=" ".join)
def test_unbuffered_output_is_whole_although_a_signal_interrupts_it(environment, arguments):
    program("put", "long", "-", env=environment, stdin=b"x" * 1_000_000)
    variables = environment | {"PYTHONUNBUFFERED": "1"}
    with started([*PROGRAM, *arguments], text=False, env=variables, stdout=subprocess.PIPE) as process:
        begun = process.stdout.read(100)  # The rest does not fit into the pipe, so the command is inside its write.
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
        process.send_signal(signal.SIGCONT)
        assert b"x" * 1_000_000 in begun + process.stdout.read()
        assert process.wait() == 0


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="there is no /dev/full")
@pytest.mark.parametrize(
    "arguments", [["put", "k", "v"], ["get", "k"], ["swap", "k", "v"], ["get", "k", "--json"], ["scan"]], ids=" ".join
)
def test_a_full_output_device_is_an_io_error(environment: dict[str, str], arguments: list[str]) -> None:
    subprocess.run([*PROGRAM, "put", "k", "v"], env=environment, check=True, capture_output=True)
    with open("/dev/full", "w") as full:
        done = subprocess.run(
            [*PROGRAM, *arguments], env=environment, stdout=full, stderr=subprocess.PIPE, text=True, check=False
        )
    assert done.returncode == IO_ERROR
    what = "failed: something could not be read or written"
    if arguments[0] in ("put", "swap"):
        # The generic message would suggest that the node's disk is full and the write failed.
        what = "the operation completed, but its result could not be printed"
    assert done.stderr == f"{what}: No space left on device\n"


def test_unreadable_standard_input_is_reported_in_json(environment: dict[str, str]) -> None:
    with open(os.devnull, "w") as only_for_writing:
        command = [*PROGRAM, "put", "k", "-", "--json"]
        done = subprocess.run(command, env=environment, stdin=only_for_writing, capture_output=True, check=False)
    assert done.returncode == IO_ERROR
    assert printed(done.stdout.decode())["error"] == "io"


# Ctrl-C.


@pytest.mark.parametrize("extra", [[], ["--json"]])
@pytest.mark.parametrize(
    ("arguments", "definite", "message"),
    [
        (["put", "k", "v"], False, "operations in flight may or may not have happened"),
        (["get", "k"], True, "no key was changed"),
    ],
)
def test_ctrl_c_exits_with_130_and_leaves_a_write_unknown(
    arguments: list[str], definite: bool, message: str, extra: list[str]
) -> None:
    def hang(node: FakeNode) -> None:
        node.hang = True

    with threaded_nodes(1) as nodes:
        nodes.do(hang)
        command = [*PROGRAM, *arguments, "--endpoints", nodes.endpoints, "--timeout", "60", *extra]
        with started(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
            nodes.until(lambda node: bool(node.seen))
            process.send_signal(signal.SIGINT)
            output, errors = process.communicate()
    assert process.returncode == INTERRUPTED
    assert errors == f"interrupted: {message}\n"
    assert output == "" or printed(output)["definite"] is definite
    assert bool(output) is bool(extra)


@pytest.mark.skipif(not Path("/dev/full").exists(), reason="there is no /dev/full")
@pytest.mark.parametrize("as_json", [[], ["--json"]])
@pytest.mark.parametrize("full", ["stdout", "stderr"])
def test_the_exit_code_survives_a_failure_to_print_the_error(full: str, as_json: list[str]) -> None:
    """Python's default exit code, 1, would claim that nothing was changed."""
    with threaded_nodes(1) as nodes, open("/dev/full", "w") as nowhere:
        nodes.do(lambda node: setattr(node, "cut_before_execute", True))
        streams: dict[str, Any] = {"stdout": subprocess.PIPE, "stderr": subprocess.PIPE, full: nowhere}
        command = [*PROGRAM, "append", "k", "v", "--endpoints", nodes.endpoints, *as_json]
        assert subprocess.run(command, **streams, check=False).returncode == 4
        usage = [*PROGRAM, "put", "k", "--endpoints", nodes.endpoints, *as_json]
        assert subprocess.run(usage, **streams, check=False).returncode == 2


@pytest.mark.parametrize("arguments", [["status"], ["--help"], ["scan"]])
def test_a_closed_output_pipe_exits_with_141(environment: dict[str, str], arguments: list[str]) -> None:
    reading, writing = os.pipe()
    os.close(reading)
    subprocess.run([*PROGRAM, "put", "k", "v"], env=environment, check=True, capture_output=True)
    done = subprocess.run([*PROGRAM, *arguments], env=environment, stdout=writing, stderr=subprocess.PIPE, check=False)
    os.close(writing)
    assert (done.returncode, done.stderr) == (141, b"")


@pytest.mark.parametrize(
    ("shell", "code"),
    [("put k - <&-", 74), ("get k >&-", 74), ("get k --json 2>&-", 0), ("get nothing 2>&-", 1), ("put k 2>&-", 2)],
)
def test_a_standard_stream_may_be_closed(environment: dict[str, str], shell: str, code: int) -> None:
    subprocess.run([*PROGRAM, "put", "k", "v"], env=environment, check=True, capture_output=True)
    command = f"{shlex.join(PROGRAM)} {shell}"
    done = subprocess.run(command, shell=True, env=environment, capture_output=True, text=True, check=False)
    assert done.returncode == code
    assert "Traceback" not in done.stderr


def test_characters_outside_the_output_encoding_are_escaped(environment: dict[str, str]) -> None:
    subprocess.run([*PROGRAM, "put", "sign", "\u20ac"], env=environment, check=True, capture_output=True)
    latin = environment | {"PYTHONIOENCODING": "latin-1"}
    done = subprocess.run([*PROGRAM, "scan", "sign"], env=latin, capture_output=True, check=True)
    assert done.stdout == b"sign\t\\u20ac\n"
