apiVersion: v2
name: etcd
description: A test fixture with the names, paths and credentials of Bitnami's etcd chart 12.0
version: 12.0.0
