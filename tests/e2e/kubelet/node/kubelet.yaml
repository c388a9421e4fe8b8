apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
clusterDomain: cluster.local
# Only the node's own processes reach its port.
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
# The node is a guest on this machine, and may lack some privileges of root.
featureGates: {KubeletInUserNamespace: true}
oomScoreAdj: 0
failSwapOn: false
# The default is in the machine's /usr.
volumePluginDir: /var/lib/plugins
# A well-filled disk must not evict Pods, or remove images that cannot be pulled again.
evictionHard: {memory.available: 10Mi}
imageGCHighThresholdPercent: 100
