"""Machines that keep named models by themselves: subscriptions, versions, roll-outs and the fleet."""
