"""Changes to users' directories: partials, groups of small files, links, `rm` and `gc`."""
