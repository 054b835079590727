leaderElection: true
