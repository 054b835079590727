leaderElection: true
kind: Deployment
# The socket that the controllers call, and one more flag for them
address: /csi/csi.sock
flag: ""
# The registry and the imagePullPolicy of the controllers
registry: example.org
pullPolicy: ""
