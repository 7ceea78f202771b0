//! End-to-end tests of the command-line tools: etcdctl, etcdutl and etcd-dump-logs.

mod clients;
mod command_lines;
mod doctor;
mod du;
mod dump_logs;
mod etcdctl;
mod etcdctl_cluster;
mod etcdctl_mirror;
mod etcdutl;
mod etcdutl_bbolt;
mod etcdutl_cluster;
mod etcdutl_rescue;
mod exit_status;
mod hints;
mod history;
mod incidents;
mod inputs;
mod json_output;
mod mistakes;
mod scripts;
mod shadow;
mod suggestions;
