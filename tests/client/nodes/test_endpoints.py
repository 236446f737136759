"""Parsing of endpoint lists."""

import pytest

import paxoskv
from paxoskv.client.nodes.endpoints import parse_endpoints


@pytest.mark.parametrize("separator", [",", ", ", " ", "\t", "\r\n", ",\n  ", "\xa0"])
@pytest.mark.parametrize("form", ["{}", "paxoskv://{}", "tcp://{}", "TCP://{}/", "redis://{}", "redis://{}/0"])
def test_separators_and_urls_give_the_same_addresses(separator: str, form: str) -> None:
    items = [form.format(address) + separator for address in ("Db:1", "[::1]:2", "Db:1")]
    assert parse_endpoints(items) == parse_endpoints("".join(items)) == [("Db", 1), ("::1", 2)]


@pytest.mark.parametrize("scheme", ["paxoskv", "tcp", "redis"])
@pytest.mark.parametrize("end", ["", "/", "/0"])
def test_one_url_may_list_several_nodes(scheme: str, end: str) -> None:
    assert parse_endpoints(f"{scheme}://a:1,[::1]:2,b:3{end}") == [("a", 1), ("::1", 2), ("b", 3)]


@pytest.mark.parametrize(
    ("url", "cause"),
    [
        ("paxoskv://a:1,b:2/orders", "a path"),
        ("http://a:1", "http:// is not supported"),
        ("rediss://a:1", "rediss:// is not supported"),
        ("redis://a:1/2", "database other than 0"),
        ("redis://a:1?db=2", "options"),
        ("redis://ada:secret@a:1", "password"),
    ],
)
def test_unsupported_parts_of_a_url_are_refused(url: str, cause: str) -> None:
    with pytest.raises(paxoskv.BadRequest, match=cause) as refused:
        parse_endpoints(url)
    assert "secret" not in str(refused.value)
