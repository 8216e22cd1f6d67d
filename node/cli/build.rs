//! Compiles jemalloc's settings into the binary, with the Cargo feature of that name.

fn main() {
    println!("cargo::rerun-if-changed=build.rs");
    #[cfg(feature = "jemalloc")]
    if std::env::var("CARGO_CFG_TARGET_OS").is_ok_and(|system| system == "linux") {
        configure_jemalloc();
    }
}

/// Defines the variable from which jemalloc reads its settings. In Rust that would take `unsafe`.
#[cfg(feature = "jemalloc")]
fn configure_jemalloc() {
    // A background thread returns freed memory to the system after a second. Few arenas, because each
    // retains partly used pages, and no huge pages, which fragment even more.
    const SETTINGS: &str = "background_thread:true,narenas:2,tcache_max:4096,dirty_decay_ms:1000,\
        muzzy_decay_ms:0,thp:never";

    let out = std::env::var_os("OUT_DIR").expect("Cargo sets it");
    let source = std::path::Path::new(&out).join("malloc_conf.c");
    std::fs::write(&source, format!("const char *_rjem_malloc_conf = \"{SETTINGS}\";\n"))
        .expect("the build directory is writable");
    // jemalloc has a weak definition, so the linker would not look for this one.
    cc::Build::new().file(source).link_lib_modifier("+whole-archive").compile("malloc_conf");
}
