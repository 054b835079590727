apiVersion: v2
name: scripted
description: The scripted driver with the upstream sidecars. As in many charts, its objects name no namespace.
version: 1.0.0
