"""Recording and checking of client calls, shared by the simulators and the tools.

calls          makes a request through a client, and records how it ended
transaction    the record of a transaction, and the accesses that it stands for
judge, model   the checks of recorded transactions
pipelines      the check that the commands of Redis connections fit one serial order
precedence     the search for that order
"""
