//! Tests that drop packets between the members of a cluster with 3 coordinators and 2 groups.

mod fixture;
mod interrupted_work;
mod large_packets;
mod leader_link;
mod leader_loss;
mod load_balancer;
mod readiness;
mod unreachable_group;
mod zone_loss;
