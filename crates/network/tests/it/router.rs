//! Tests of the router against a real kernel. Each host is a network namespace, and a bridge joins them as a switch.

mod bypass;
mod direct;
mod dns;
mod encryption;
mod fast_path;
mod harness;
mod host_firewalls;
mod ipv6;
mod out_of_window;
mod randomized;
mod rulesets;
mod scale;
mod traffic;
mod udp;
