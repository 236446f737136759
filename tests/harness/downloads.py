"""Runs the programs that download or build something large, and keeps the result for later runs."""

import fcntl
import hashlib
import shutil
import subprocess
import sys


def check(*command, codes=(0,), **options):
    """Run a program on the host, and return its output."""
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, **options)
    assert done.returncode in codes, f"{command} exited with {done.returncode}:\n{done.stdout[-4000:]}"
    return done.stdout


def cached(cache, name, inputs, fill):
    """Return the cache's directory for these inputs. It gets its name only once `fill` has filled it."""
    entry = cache / f"{name}-{hashlib.sha256(repr(inputs).encode()).hexdigest()[:12]}"
    cache.mkdir(parents=True, exist_ok=True)
    with (cache / f"{name}.lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not entry.exists():
            print(f"\npreparing {name} in {cache} ...", flush=True)
            partial = entry.with_name(f"{entry.name}.partial")
            shutil.rmtree(partial, ignore_errors=True)
            fill(partial)
            partial.rename(entry)
    return entry


def cached_environment(cache, requirements):
    """Return a virtual environment with exactly the packages that the file `requirements` pins."""

    def install(folder):
        check(sys.executable, "-m", "venv", folder)
        pip = [folder / "bin" / "python", "-m", "pip"]
        check(*pip, "install", "--no-deps", "--no-compile", "--requirement", requirements)

    return cached(cache, "python", (sys.version, requirements.read_text()), install)
