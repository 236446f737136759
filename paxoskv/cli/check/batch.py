"""Checks several files, in this process or in a pool."""

import os
import signal
import threading
from collections.abc import Callable, Generator, Sequence
from concurrent.futures import BrokenExecutor
from dataclasses import replace

from paxoskv.cli.check.outcome import Outcome
from paxoskv.cli.check.run import Options, check_file


def check_files(files: Sequence[str], options: Options) -> Generator[Outcome]:
    """Yield each file's outcome, in argument order."""
    # Workers do not inherit standard input or the pipes of a shell's process substitution.
    if options.jobs > 1 and all(file != "-" and os.path.isfile(file) for file in files):
        return _check_in_pool(files, options)
    return (check_file(file, options) for file in files)


def _check_in_pool(files: Sequence[str], options: Options) -> Generator[Outcome]:
    # Imported here to keep the command's start-up short.
    import multiprocessing
    from concurrent.futures import ProcessPoolExecutor

    context = multiprocessing.get_context("spawn")
    lifeline, parent_end = context.Pipe(duplex=False)
    pool = ProcessPoolExecutor(min(options.jobs, len(files)), context, _start_worker, (lifeline.poll,))
    reported = 0
    with lifeline, pool, parent_end:
        try:
            futures = [pool.submit(check_file, file, replace(options, jobs=1, progress=False)) for file in files]
            for future in futures:
                yield future.result()
                reported += 1
        except BrokenExecutor:
            for file in files[reported:]:
                yield Outcome.undecided(file, "a worker process exited, possibly out of memory; lower --jobs")


def _start_worker(wait_for_parent: Callable[[None], object]) -> None:
    """Exit, even in the middle of a search, once the parent closes its end of the pipe or dies."""

    def watch() -> None:
        wait_for_parent(None)
        os._exit(0)

    signal.signal(signal.SIGINT, signal.SIG_IGN)
    threading.Thread(target=watch, daemon=True).start()
