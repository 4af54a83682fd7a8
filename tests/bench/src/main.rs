//! The benchmarks of docs/internals/benchmarks.md, one subcommand each.
#![allow(clippy::print_stdout, reason = "command-line tool")]

mod api;
mod cluster;
mod hosts;
mod images;
mod ingress;
mod kubernetes;
mod load;
mod network;
mod nodes;
mod queue;
mod releases;
mod scaling;
mod volumes;

use clap::Parser;

/// Measure shoal on this machine
#[derive(Parser)]
#[command(version)]
enum Benchmark {
    Api(api::Arguments),
    Cluster(cluster::Arguments),
    Hosts(hosts::Arguments),
    Images(images::Arguments),
    Ingress(ingress::Arguments),
    Kubernetes(kubernetes::Arguments),
    Load(load::Arguments),
    Network(network::Arguments),
    Nodes(nodes::Arguments),
    Queue(queue::Arguments),
    Releases(releases::Arguments),
    Scaling(scaling::Arguments),
    Volumes(volumes::Arguments),
}

fn main() -> anyhow::Result<()> {
    match Benchmark::parse() {
        Benchmark::Api(arguments) => api::run(arguments),
        Benchmark::Cluster(arguments) => cluster::run(arguments),
        Benchmark::Hosts(arguments) => hosts::run(arguments),
        Benchmark::Images(arguments) => images::run(arguments),
        Benchmark::Ingress(arguments) => ingress::run(arguments),
        Benchmark::Kubernetes(arguments) => kubernetes::run(arguments),
        Benchmark::Load(arguments) => load::run(arguments),
        Benchmark::Network(arguments) => network::run(arguments),
        Benchmark::Nodes(arguments) => nodes::run(arguments),
        Benchmark::Queue(arguments) => queue::run(arguments),
        Benchmark::Releases(arguments) => releases::run(arguments),
        Benchmark::Scaling(arguments) => scaling::run(arguments),
        Benchmark::Volumes(arguments) => volumes::run(arguments),
    }
}
