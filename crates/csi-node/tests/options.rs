//! Tests that a mount option either takes effect or is named in an error, and that no error shows
//! the value of an option.

use super::*;

#[tokio::test]
#[ignore = "needs root"]
async fn node_stage_with_an_invalid_mount_option_fails_and_names_the_option() {
    for (fs_type, cases) in [
        (
            "ext4",
            &[
                ("noatime,errors=remount_ro", r#"option "errors" "#),
                ("commit=30,prjquota", r#"option "prjquota" on"#),
                ("context=\"a:b", r#"option "context" has a quote"#),
            ][..],
        ),
        ("xfs", &[("inode64,logbsize=300k,logbufs=99", r#"option "logbsize", "logbufs" on"#)]),
    ] {
        let mut node = Node::with_filled_disk(fs_type).await;
        for (options, expected) in cases {
            node.set_options(options);
            assert_fails(node.stage().await, Code::InvalidArgument, expected);
            assert!(node.mounts().is_empty());
        }
        node.set_options("");
        node.assert_intact().await;
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn read_only_many_volume_is_mounted_without_disk_writes_even_if_it_has_journal_mount_options()
{
    for (fs_type, options) in
        [("ext4", "commit=30,data=journal,journal_checksum,discard"), ("xfs", "usrquota,discard")]
    {
        let mut node = Node::with_filled_disk(fs_type).await;
        let before = node.sh("cksum image");
        node.mode = Mode::MultiNodeReaderOnly;
        node.set_options(options);
        node.assert_intact().await;
        // The search for a wrong option must not write to the disk either.
        node.set_options(&format!("{options},sunit=3,sb=7"));
        assert_eq!(node.stage().await.unwrap_err().code(), Code::InvalidArgument);
        node.set_options(if fs_type == "xfs" { "sunit=8" } else { "sb=7" });
        let staged = node.stage().await;
        assert!(staged.is_err(), "this cannot pass on Linux 5.10, which ignores the wrong sb=7");
        assert_fails(staged, Code::InvalidArgument, "does not mount with");
        assert_eq!(node.sh("cksum image"), before);
    }
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_publish_applies_the_later_of_two_conflicting_mount_options() {
    let directory = Node::new(|dir| Source::directory(dir.join("volume")).options(["ro,noatime"]));
    directory.sh("mkdir volume");
    for mut node in [directory, Node::with_blank_disk("ext4")] {
        for (options, is_relatime) in [("ro,noatime,strictatime,rw", false), ("rw,relatime", true)]
        {
            node.set_options(options);
            node.start_pod("pod").await;
            let mount = Mounts::read().unwrap().at(&node.path("pod")).cloned().unwrap();
            let flags = ["rw", "noatime", "relatime"].map(|flag| mount.has_option(flag));
            assert_eq!(flags, [true, false, is_relatime], "{options}");
            node.stop_pod("pod").await;
        }
    }
}

#[tokio::test]
#[ignore = "needs root and bindfs"]
async fn mount_option_values_are_masked_when_a_mount_helper_prints_them_in_its_error() {
    let mut node = sources::node_with_fuse_share("echo \"unknown: $*\" >&2; exit 1");
    node.set_options("password=made-up,tail");
    let error = node.stage().await.unwrap_err();
    assert!(error.message().contains("password=***,***"), "{error}");
}

#[tokio::test]
#[ignore = "needs root"]
async fn node_stage_logs_a_warning_if_the_selinux_context_mount_option_has_no_effect() {
    let mut node = Node::with_filled_disk("ext4").await;
    node.set_options("context=\"system_u:object_r:container_file_t:s0:c1,c2\"");
    take_log();
    node.stage().await.unwrap();
    let mount = Mounts::read().unwrap().at(&node.path("staging")).cloned().unwrap();
    assert_eq!(take_log().contains("no effect without SELinux"), !mount.has_fs_value("context"));
}

#[tokio::test]
#[ignore = "needs root"]
async fn ext4_is_set_to_turn_read_only_after_an_error_unless_a_mount_option_says_otherwise() {
    let mut node = Node::with_filled_disk("ext4").await;
    for (stored, options, expected) in [
        ("-e continue", "", "errors=remount-ro"),
        ("-E mount_opts=errors=continue", "", "errors=remount-ro"),
        ("-e remount-ro -E mount_opts=", "errors=continue", "errors=continue"),
    ] {
        node.sh(&format!("tune2fs {stored} disk"));
        node.set_options(options);
        node.stage().await.unwrap();
        let found = node.sh("grep errors= /proc/fs/ext4/$(basename $(readlink disk))/options");
        assert_eq!(found, expected, "{stored}");
        node.unstage().await.unwrap();
    }
}
