"""The tests that are cited as evidence for the guarantees exist."""

import re

from harness.manual import read_page
from harness.tiers import CITATION

PAGE = "tests/GUARANTEES.md"


def test_every_cited_test_is_defined_in_the_linked_file():
    citations = CITATION.findall(read_page(PAGE))
    assert citations
    missing = [
        f"{path}::{name}"
        for name, path in citations
        if not re.search(rf"^(async )?def {name}\(", read_page(f"tests/{path}"), re.M)
    ]
    assert not missing, f"{PAGE} cites tests that are gone; cite their successors, or withdraw the promises"


def test_no_test_is_named_without_a_link_to_its_file():
    assert re.findall(r"\btest_\w+", CITATION.sub("", read_page(PAGE))) == []
