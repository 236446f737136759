"""`paxoskv host`: runs all nodes of one host, so that the cluster can use several of its cores."""
