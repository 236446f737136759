"""Runs the fuzz targets without atheris, on their seeds and on seeded mutations of them."""

import random

import pytest

from fuzz.targets import TARGETS


@pytest.mark.parametrize("name", TARGETS)
def test_parsers_hold_their_properties_on_spliced_seeds(name: str) -> None:
    run, seeds = TARGETS[name]
    for seed in seeds:
        run(seed)
    rng = random.Random(1)
    for _ in range(200):
        data, donor = rng.choices(seeds, k=2)
        at, start = rng.randrange(len(data)), rng.randrange(len(donor))
        run(data[:at] + donor[start : start + rng.randrange(8)] + data[at + rng.randrange(8) :])
