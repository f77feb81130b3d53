// Loads and unloads a plug-in, and checks that nothing of it stays: host PLUGIN ROUNDS STATUS
#include <dlfcn.h>

#include <chrono>
#include <cstdlib>
#include <filesystem>
#include <iostream>
#include <string>
#include <thread>

namespace {

void expect(bool condition, const std::string &failure) {
    if (condition) return;
    std::cerr << "host: " << failure << '\n';
    std::_Exit(1);
}

long count_entries(const char *folder) {
    return std::distance(std::filesystem::directory_iterator(folder), {});
}

void load_call_and_unload(const char *path, const std::string &expected_status) {
    void *plugin = dlopen(path, RTLD_LAZY);
    if (plugin == nullptr) expect(false, dlerror());
    auto handle_call = reinterpret_cast<const char *(*)()>(dlsym(plugin, "handle_call"));
    std::string status = handle_call();
    expect(status == expected_status, "the call's status is " + status);
    expect(dlclose(plugin) == 0, "dlclose has failed");
    expect(dlopen(path, RTLD_LAZY | RTLD_NOLOAD) == nullptr, "the plug-in is still loaded");
}

// The kernel lists a thread for a moment after it was joined.
void wait_for_threads_to_end() {
    using namespace std::chrono;
    auto deadline = steady_clock::now() + seconds(10);
    while (count_entries("/proc/self/task") > 1) {
        expect(steady_clock::now() < deadline, "a thread has outlived the plug-in");
        std::this_thread::sleep_for(milliseconds(1));
    }
}

} // namespace

int main(int count, char **arguments) {
    expect(count == 4, "usage: host PLUGIN ROUNDS STATUS");
    long first_open_files = 0;
    for (int round = 0; round < std::stoi(arguments[2]); round++) {
        // This thread ends after dlclose, and then runs the library's thread-local destructors.
        std::thread(load_call_and_unload, arguments[1], arguments[3]).join();
        wait_for_threads_to_end();
        long open_files = count_entries("/proc/self/fd");
        if (round == 0) first_open_files = open_files;
        expect(open_files == first_open_files, "a file descriptor has outlived the plug-in");
    }
}
