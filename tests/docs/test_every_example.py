"""Every code block in the README and the manual is run by a test, or is exempt for a stated reason.

A test claims one block by taking its text with `harness.manual.example`. A test that runs every block of some language
on a page, including those that are added later, gets a line in `RUN_IN_FULL` instead.

A recipe is code that a reader copies into an application, so it must also work with a frozen node and after a lost
reply. Every block counts as one until `NO_RECIPES` or `NOT_A_RECIPE` says otherwise, and one of `FAULT_TESTS` must
claim it.
"""

import ast
import re
import shlex

import click
import pytest
from harness import coordination_guide
from harness.examples import commands, is_shown, transcript
from harness.guides import GUIDES
from harness.manual import REPOSITORY, example, parse_blocks, read_page

from paxoskv.cli import main

PAGES = ["README.md", *sorted(str(path.relative_to(REPOSITORY)) for path in REPOSITORY.glob("docs/**/*.md"))]

# The page, the languages, and the test file. The language "generated" stands for the blocks between `<!-- name -->` and
# `<!-- /name -->`.
RUN_IN_FULL = [
    ("README.md", "console python", "tests/docs/test_examples.py"),
    ("docs/guides/coordinate.md", "python", "tests/client/test_guide_under_faults.py"),
    ("docs/reference/configuration.md", "toml", "tests/docs/test_reference.py"),
    ("docs/tutorial.md", "console python", "tests/docs/test_tutorial.py"),
    ("docs/guides/from-etcd.md", "console python", "tests/docs/test_from_etcd.py"),
    ("docs/guides/http.md", "console", "tests/docs/test_http_guide.py"),
    ("docs/guides/http-recipes.md", "console", "tests/docs/test_http_recipes.py"),
    ("docs/how-it-works.md", "python", "tests/docs/test_how_it_works.py"),
    ("docs/reference/python-api.md", "generated", "tests/docs/test_api_reference.py"),
    ("docs/reference/errors.md", "generated", "tests/docs/test_api_reference.py"),
    ("docs/reference/cli.md", "generated", "tests/docs/test_cli_reference.py"),
    ("docs/reference/check-api.md", "python generated", "tests/docs/test_check_reference.py"),
    ("docs/reference/testing-api.md", "generated", "tests/docs/test_testing_guide.py"),
    ("docs/reference/wire-format.md", "python text", "tests/harness/wire_page.py"),
]

# The page, an excerpt of one block, and the reason. tests/deploy/test_guides.py has the commands that need root.
EXEMPT = [
    ("README.md", "make demo", "installs from the network, and runs these tests"),
    ("README.md", "pip install", "installs from the network; the deployment guide's test runs the other command"),
    ("docs/guides/compare.md", "paxoskv compare --quick", "a benchmark that takes minutes"),
    ("docs/guides/compare.md", "--read-ratio", "a benchmark that takes minutes"),
    ("docs/guides/from-etcd.md", "> etcd.json", "needs etcd; the test imports a file that this command wrote"),
    ("docs/tutorial.md", "pip install", "installs from the network"),
    ("docs/how-it-works.md", "--+--", "a diagram"),
    ("docs/internals/architecture.md", "-> dispatcher ->", "a diagram"),
    ("docs/internals/locks.md", "--Ask-->", "a diagram"),
    ("docs/internals/sharding.md", "-> stable(new)", "a diagram"),
    ("docs/internals/sharding.md", "staged(old)", "a diagram"),
    ("docs/internals/specification.md", "make spec", "installs from the network; a stage of the release"),
    ("docs/internals/specification.md", "trace=true", "needs Ivy; spec/proofs runs the same options"),
    ("docs/internals/watch.md", "--Hints-->", "a diagram"),
]

FAULT_TESTS = ["tests/docs/test_recipes_under_faults.py", "tests/docs/test_recipes_in_virtual_time.py"]

# Patterns for the pages that have no code for applications, and what they have instead.
NO_RECIPES = {
    r"guides/(backup|compose|deploy|hosts|kubernetes|recover|scale|secure|tune|upgrade)": "an operator's commands",
    r"reference/(configuration|replacement)": "an operator's commands and settings",
    r"guides/(animate-a-trace|check-a-history|check-transactions|compare|verify|write-a-model)": "the lab's tools",
    r"guides/test": "tests that inject their own faults",
    r"how-it-works|internals/.*|reference/(check-api|history-format|wire-format)": "explanations and formats",
}

# The page, a pattern for its blocks, and the reason.
NOT_A_RECIPE = [
    ("README.md", r"make demo|pip install|paxoskv verify", "installs, or starts its own cluster"),
    ("docs/tutorial.md", r"\A\$ |pip install", "a session that starts a cluster and the programs, and freezes a node"),
    ("docs/tutorial.md", r"SIGSTOP", "injects its own fault"),
    ("docs/guides/any-language.md", r"paxoskv cluster|\$ redis-cli", "starts a gateway, and shows how to connect"),
    ("docs/guides/any-language.md", r"SIGSTOP", "injects its own faults"),
    ("docs/guides/applications.md", r"paxoskv", "starts the examples; tests/applications kills and freezes nodes"),
    ("docs/guides/coordinate.md", r"#last", "an operator's command"),
    ("docs/guides/from-etcd.md", r"etcd\.json", "an operator's commands"),
    ("docs/guides/handle-failures.md", r"paxoskv demo", "injects its own faults"),
    ("docs/guides/http.md", r"paxoskv cluster", "starts the cluster"),
    ("docs/guides/http.md", r"\$ kv=|for port in", "shows single requests to a given node"),
    ("docs/guides/http-recipes.md", r"user add shop-2", "an operator's commands"),
    ("docs/guides/monitor.md", r"paxoskv (health|serve)|peer connected", "an operator's commands, and a log"),
    ("docs/guides/monitor.md", r"on_call=record", "makes no call"),
    ("docs/guides/use-a-redis-client.md", r"\$ redis-cli|RedisCluster|rediss://", "shows how to connect to a node"),
]


def find_claims(source):
    """Yield the page and excerpt of each call of `example` whose arguments are literals or module constants."""
    module = ast.parse(source)
    constants = {ast.unparse(each.targets[0]): each.value for each in module.body if isinstance(each, ast.Assign)}
    for call in ast.walk(module):
        if isinstance(call, ast.Call) and ast.unparse(call.func) == "example":
            arguments = [constants.get(ast.unparse(each), each) for each in call.args]
            if all(isinstance(each, ast.Constant) for each in arguments):
                yield tuple(each.value for each in arguments)


def imports_example(source):
    lines = [line for line in source.splitlines() if line.startswith("from harness.manual import ")]
    return any("example" in line.replace(",", " ").split() for line in lines)


def test_every_example_is_run_or_exempt():
    sources = [path.read_text(encoding="utf-8") for path in REPOSITORY.glob("tests/**/test_*.py")]
    claims = [claim for source in filter(imports_example, sources) for claim in find_claims(source)]
    single = {(page, example(page, excerpt)) for page, excerpt, *_ in claims + EXEMPT}
    in_full = {(page, language) for page, languages, _ in RUN_IN_FULL for language in languages.split()}
    in_full |= {(page, "sh") for page in GUIDES.values()}  # test_guides.py checks them line by line.
    missing = [
        f"{page}:{block.line}"
        for page in PAGES
        for block in parse_blocks(read_page(page))
        if (page, block.text) not in single
        and (page, "generated" if block.is_generated else block.language) not in in_full
    ]
    assert not missing, f"no test runs these examples; see the top of {__file__}:\n" + "\n".join(missing)


def test_every_recipe_is_run_with_a_frozen_node_and_a_lost_reply():
    claimed = {(page, example(page, excerpt)) for test in FAULT_TESTS for page, excerpt in find_claims(read_page(test))}
    claimed |= {("docs/guides/coordinate.md", text) for text in coordination_guide.BLOCKS}  # They run together.
    for page, pattern, _ in NOT_A_RECIPE:
        exempt = {(page, block.text) for block in parse_blocks(read_page(page)) if re.search(pattern, block.text)}
        assert exempt, f"no block of {page} matches {pattern}"
        claimed |= exempt
    missing = [
        f"{page}:{block.line}"
        for page in PAGES
        if not any(re.fullmatch(rf"docs/({pattern})\.md", page) for pattern in NO_RECIPES)
        for block in parse_blocks(read_page(page))
        if not block.is_generated and (page, block.text) not in claimed
    ]
    assert not missing, f"no test runs these recipes under faults; see the top of {__file__}:\n" + "\n".join(missing)


@pytest.mark.parametrize(("page", "languages", "test_file"), RUN_IN_FULL)
def test_a_page_that_is_run_in_full_has_such_blocks_and_a_test_that_reads_it(page, languages, test_file):
    present = {"generated" if block.is_generated else block.language for block in parse_blocks(read_page(page))}
    assert set(languages.split()) <= present
    assert page.rpartition("/")[2] in read_page(test_file)


def test_exempt_paxoskv_commands_have_valid_arguments():
    lines = [line for page, excerpt, _ in EXEMPT for line in commands(example(page, excerpt))]
    parsed = [shlex.split(line)[1:] for line in lines if line.startswith("paxoskv ")]
    assert parsed
    for name, *arguments in parsed:
        main.get_command(click.Context(main), name).make_context(name, arguments)


def test_runs_of_verify_do_not_share_a_directory():
    """A reader may follow the pages in one directory, and `verify` does not overwrite an earlier run."""
    pages = ["README.md", "docs/guides/verify.md", "docs/guides/animate-a-trace.md"]
    lines = [line for page in pages for block in parse_blocks(read_page(page)) for line in block.text.splitlines()]
    runs = [line.split() for line in lines if line.startswith("paxoskv verify")]
    directories = [words[words.index("--out") + 1] if "--out" in words else "verify" for words in runs]
    assert len(set(directories)) == len(directories) > 1


def test_every_kind_of_block_is_found():
    page = "a\n\n    one\n\n1. b\n\n   ~~~sh\n   two\n   ~~~\n\n<!-- c -->\n```text\nthree\n```\n<!-- /c -->\n"
    assert parse_blocks(page) == [(3, "", "one\n", False), (7, "sh", "two\n", False), (12, "text", "three\n", True)]


def test_commands_are_told_from_comments_and_output():
    assert commands("one \\\n    two  # why\n# what\nthree\n") == ["one two", "three"]
    assert transcript("$ one\n$ two\n2\n\n3\n") == [("one", ""), ("two", "2\n\n3\n")]


def test_only_an_ellipsis_on_its_own_line_matches_other_output():
    assert is_shown("a\n...\nd e\n", "a\nb\nc\nd\ne\n")
    assert not is_shown("a ...\n", "a b\n")
    assert not is_shown("a\n", "a\nb\n")


def test_a_mention_of_an_example_does_not_claim_it():
    source = 'PAGE = "a.md"\n# example(PAGE, "x")\n"example(PAGE, 1)"\nrun(example(PAGE, "y"), example(other, "z"))\n'
    assert list(find_claims(source)) == [("a.md", "y")]
