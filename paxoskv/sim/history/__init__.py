"""Recording and checking of client calls, shared by the simulators and the tools.

transaction    the record of a transaction, and the accesses that it stands for
judge, model   the checks of those records
"""
