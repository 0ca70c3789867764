"""The pull of one blob: its sources, its manifests, its attempts and its proof."""
