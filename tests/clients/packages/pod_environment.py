"""Prints the environment that deploy/kubernetes/holdfast.yaml gives to the container of the Pod argv[1]."""

import sys

import yaml

pod = sys.argv[1]
with open("deploy/kubernetes/holdfast.yaml", encoding="utf-8") as manifest:
    documents = list(yaml.safe_load_all(manifest))
[stateful_set] = [document for document in documents if document["kind"] == "StatefulSet"]
[container] = stateful_set["spec"]["template"]["spec"]["containers"]
for variable in container["env"]:
    value = variable["value"] if "value" in variable else pod
    print(f"{variable['name']}={value.replace('$(POD_NAME)', pod)}")
