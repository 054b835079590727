/* The kernel maps code in pieces of 64 KiB, so unused functions next to used ones count as resident.
   This keeps together what an agent does not run for registration and health. */
SECTIONS {
    .text.commands : {
        *(.text.*csi_testkit* .text.*saphyr* .text.*granit* .text.*schemars* .text.*hdrhistogram*)
        *(.text.*clap_complete* .text.*clap_mangen* .text.*regex* .text.*aho_corasick* .text.*pest*)
        *(.text.*jsonpath* .text.*annotate_snippets* .text.*encoding_rs* .text.*gimli* .text.*addr2line*)
    }
    .text.kubernetes : {
        *(.text.*k8s_openapi* .text.*kube_* .text.*csi_controllers* .text.*rustls* .text.*webpki*)
        *(.text.*4ring* .text.ring_* .text.*jiff* .text.*serde*)
    }
} INSERT BEFORE .text;
