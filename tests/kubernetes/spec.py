"""Prints the part of an object that does not depend on the server's identity, time or controllers."""
import json
import sys

found = json.load(sys.stdin)
found.pop("status", None)
for field in ["uid", "resourceVersion", "creationTimestamp", "generation"]:
    found["metadata"].pop(field, None)
annotations = found["metadata"].pop("annotations", {})
found["metadata"]["annotations"] = {key: value for key, value in annotations.items() if "kubernetes.io/" not in key and "deprecated" not in key}
for field in ["clusterIP", "clusterIPs"]:
    found.get("spec", {}).pop(field, None)
print(json.dumps(found, sort_keys=True).replace('"metadata": {}, ', ""))
