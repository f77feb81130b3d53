// A plug-in whose global object holds a client and a license from dlopen to dlclose.
#include <leasehold.h>

#include <cstdlib>
#include <future>

namespace {

const lh_line LINE = {"asr.tier1", 1};

class Engine {
  public:
    Engine() {
        lh_config *config = lh_config_new();
        lh_config_add_node(config, std::getenv("LEASEHOLD_ENGINES"), nullptr);
        lh_config_set_deadlines(config, 0, 0, 2000);
        if (lh_client_open(config, &client, nullptr) != LH_OK) std::abort();
        lh_config_free(config);
        start_status = lh_checkout(client, &LINE, 1, 0, &license, nullptr);
        recognize(license);
        // The thread for callbacks must run under the loader's lock, too.
        if (check_out_with_callback() != start_status) std::abort();
    }

    ~Engine() {
        recognize(license);
        lh_license_free(license);
        lh_client_free(client);
    }

    lh_status call() {
        lh_license *call_license;
        lh_status status = lh_checkout(client, &LINE, 1, 0, &call_license, nullptr);
        recognize(call_license);
        lh_license_free(call_license);
        return start_status == LH_OK ? status : start_status;
    }

  private:
    static void recognize(lh_license *license) {
        lh_license_report(license, LINE.feature, 1, 0, 0, nullptr);
    }

    static void on_answer(void *engine, lh_license *license, const lh_error *error) {
        lh_license_free(license);
        static_cast<Engine *>(engine)->answer.set_value(error ? error->status : LH_OK);
    }

    lh_status check_out_with_callback() {
        std::future<lh_status> answered = answer.get_future();
        lh_status status =
            lh_checkout_start(client, &LINE, 1, 0, on_answer, this, nullptr, nullptr);
        return status == LH_OK ? answered.get() : status;
    }

    lh_client *client = nullptr;
    lh_license *license = nullptr;
    lh_status start_status;
    std::promise<lh_status> answer;
} engine;

} // namespace

// Returns the name of the first status that is not OK. The text is the library's.
extern "C" const char *handle_call() {
    return lh_status_name(engine.call());
}
