"""Types that both engines share: operations, results, errors and the engine interface.

This package imports nothing else from paxoskv.
"""
