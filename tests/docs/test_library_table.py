"""The table of Redis libraries agrees with the scenarios that `make test-libraries` runs. This installs nothing."""

from libraries.catalog import find_pinned_version, list_scenarios, read_table


def libraries_with(*kinds):
    return {(each.language, each.library) for each in list_scenarios() if each.kind in kinds}


def test_each_claim_of_the_table_has_a_scenario_and_each_scenario_a_claim():
    rows = {(row.language, row.library): row for row in read_table()}
    assert len(rows) == len(read_table()) > 0
    assert all(row.works or row.does_not_work for row in rows.values())
    assert {key for key, row in rows.items() if row.works} == libraries_with("works")
    assert {key for key, row in rows.items() if row.does_not_work} == libraries_with("fails", "misleads")
    assert {key for key, row in rows.items() if "Hides the error" in row.does_not_work} == libraries_with("misleads")


def test_the_table_names_the_versions_that_the_scenarios_run():
    rows = read_table()
    pinned = {row.library: find_pinned_version(row.language, row.library) for row in rows}
    assert {row.library: row.version for row in rows} == pinned
