"""Published figures match the raw results."""

from harness.manual import REPOSITORY, assert_generated

from comparison import headline
from paxoskv.compare.results import Results


def test_published_tables_match_the_raw_results() -> None:
    results = Results.load(REPOSITORY / "comparison" / "results" / "results.json")
    assert_generated("README.md", "overview", headline.overview_table(results))
    assert_generated("docs/benchmarks.md", "by clients", headline.throughput_table(results))
    assert_generated("docs/benchmarks.md", "failure", headline.failure_table(results))
