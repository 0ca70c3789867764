"""Pure values that nodes exchange: keys, links, names, messages and the tables of trackers."""
