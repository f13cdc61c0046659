# Reads the index of a suite of Debian. Prints the file and the checksum of the packages in `wanted`, and of the
# libraries that they depend on.

$1 == "Package:" { name = $2 }
$1 == "Filename:" { file[name] = $2 }
$1 == "SHA256:" { sum[name] = $2 }
$1 == "Depends:" { depends[name] = substr($0, length("Depends: ") + 1) }

function visit(package,    count, entries, i, words) {
    if (package in seen) return
    seen[package] = 1
    print file[package], sum[package]
    count = split(depends[package], entries, ", ")
    for (i = 1; i <= count; i++) {
        split(entries[i], words, /[ :]/)
        # The runtime of C and C++ must match the loader of the machine.
        if (words[1] ~ /^(lib|zlib)/ && words[1] !~ /^lib(c6|gcc-s1|stdc\+\+6)$/ && words[1] in file) visit(words[1])
    }
}

END {
    count = split(wanted, packages, " ")
    for (i = 1; i <= count; i++) {
        if (!(packages[i] in file)) {
            print "the index of Debian has no package " packages[i] >"/dev/stderr"
            exit 1
        }
        visit(packages[i])
    }
}
