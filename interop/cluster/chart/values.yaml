leaderElection: true
kind: Deployment
