//! Stories about the whole program: real servers in network namespaces, upstream's kubectl, and what a user would see.
//! Needs root; `CORACLE_BIN` names the binary (default: the one built with these tests).

#![allow(clippy::unwrap_used, clippy::expect_used, reason = "a test fails by panicking")]

mod harness;
mod https;

mod acme;
mod aggregation;
mod bad_input;
mod cgroups;
mod clients;
mod clock;
mod clones;
mod cluster;
mod cni;
mod csi;
mod custom;
mod database;
mod devices;
mod diagnosis;
mod dns;
mod dra;
mod exported;
mod garbage;
mod healing;
mod host_network;
mod image;
mod images;
mod ingress;
mod install;
mod install_checkout;
mod k3s_habits;
mod kms;
mod kubeconfig;
mod kubectl;
mod kubectl_sources;
mod leaks;
mod machines;
mod messages;
mod modern_linux;
mod monitoring;
mod network;
mod offsite;
mod packaged;
mod peak_memory;
mod pods;
mod publishing;
mod registry;
mod report;
mod resources;
mod restart;
mod retention;
mod run_dir;
mod runtimes;
mod security;
mod seeing;
mod set_aside;
mod settings;
mod storage;
mod streams;
mod sysctls;
mod tutorial;
mod uninstall;
mod volumes;
mod web;
