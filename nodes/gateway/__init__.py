"""The gateway takes a client's request from its arrival to its reply. Start reading in one_shot.py.

Each layer imports only those below it:

    sessions/                               holds SQL sessions, which make requests
    gateway.py                              admits requests and delivers messages
    remote_requests.py                      turns a client's message into a one-shot request
    one_shot.py, interactive.py, feeds.py   run the three kinds of request
    copy_requests.py                        turns a COPY in a request into an INSERT or a SELECT
    execution/                              plans and runs statements
    dispatch/                               talks to shards, coordinators and other gateways
    authorization/, statistics/             decide what a client may do, and count what it does
    snapshots.py                            tracks the snapshots that clients read in several requests
    catalog/, failures/                     show the schema, and turn a failure into a restart or an error
    tasks.py, host.py                       run coroutines, and define what the gateway needs from its node
"""
