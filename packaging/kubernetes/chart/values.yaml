# See docs/operate/kubernetes.md.

# Where you have pushed the image, with its tag. Required.
image: ""

# The Secret whose key `token` is a join token or an enrolment key. It is read until the site has joined.
joinSecret: atoll-join

# The site's settings, as the text of atoll.toml: --set-file settings=atoll.toml
settings: ""

# The volume with the site's keys, database and models. An empty class is the cluster's default.
storage:
  size: 20Gi
  className: ""

# PersistentVolumeClaims with data sets. The agent and the ranks see each at /data/NAME, read-only.
# User 10001 must be able to read the files.
dataClaims: []

# A Secret of the type kubernetes.io/tls, with the certificate for applications. Required, unless plainHttp is true.
tlsSecret: ""

# Let tokens and data reach the site unencrypted: for a network that is protected otherwise, as by a service mesh.
plainHttp: false

# Secrets with files that the settings name, such as an upstream's API key. Only the agent sees each, at /secrets/NAME.
secrets: []

# Environment variables of the agent's container, as in a pod: [{name: CUDA_VISIBLE_DEVICES, value: "0,1"}]
env: []

# Of the agent's container. For a GPU: {limits: {nvidia.com/gpu: 1}}
resources:
  requests: {cpu: 500m, memory: 1Gi}

# Further fields of the agent's pod, such as nodeSelector, tolerations, runtimeClassName and imagePullSecrets.
pod: {}

# The type of the Service for applications.
serviceType: ClusterIP

# The type of a second Service, at which other sites call this one, such as LoadBalancer. Empty: none.
meshServiceType: ""

# Runs each round of a job with several processes as an indexed Job.
launcher:
  enabled: false
  # A PersistentVolumeClaim that all nodes can write at once (ReadWriteMany).
  claim: ""
  # The most ranks that a job gets. Each is a pod.
  processes: 2
  # Of each rank. For a GPU: {limits: {nvidia.com/gpu: 1}}
  resources:
    requests: {cpu: 500m, memory: 1Gi}
  # Environment variables of each rank, such as NCCL's.
  env: []
  # Further fields of the ranks' pods.
  pod: {}
