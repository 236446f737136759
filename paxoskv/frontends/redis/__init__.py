"""The Redis-compatible API: the client port also speaks RESP2 and RESP3.

A command passes through these modules:

    connection   socket, flow control and the `backlog` of input; `fair_queue` shares the host between connections
    parser       bytes to commands
    intake       checks a command (`rights`, `validation`), and has its handler (`commands`) turn it into a call
    pipeline     executes the calls, and keeps their replies in order
    order        decides when commands start, and which of them start together
    atomic       executes scripts, transactions, commands that are atomic over several keys, and batches
    replies      results to bytes

`session` holds the per-connection settings that commands can read and change. `cursors` holds the positions of scans.
"""
