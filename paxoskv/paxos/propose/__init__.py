"""The proposer: phases 1 and 2 of Paxos for each key."""
