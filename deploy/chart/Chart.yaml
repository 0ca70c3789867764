apiVersion: v2
name: megalfs
description: A tracker, a node on every machine, and models as volumes of pods
version: 0.5.0
kubeVersion: ">=1.25.0-0" # inline CSI volumes are stable from here on
